package doctor

import (
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"
)

func TestSecretsAreRedactedInAnyEncoding(t *testing.T) {
	file := filepath.Join(t.TempDir(), "bgp")

	for _, e := range []encoding.Encoding{
		unicode.UTF8BOM, unicode.UTF16(unicode.LittleEndian, unicode.UseBOM),
		unicode.UTF16(unicode.LittleEndian, unicode.IgnoreBOM), unicode.UTF16(unicode.BigEndian, unicode.IgnoreBOM),
	} {
		content, _ := e.NewEncoder().Bytes([]byte("swordfish\r\n10.0.0.1 hunter2\r\n"))
		if err := os.WriteFile(file, content, 0o600); err != nil {
			t.Fatal(err)
		}

		if got := newRedactor(secretsIn(readSecretText(file))).redact("swordfish, hunter2"); got != redacted+", "+redacted {
			t.Errorf("%s: got %q", e, got)
		}
	}
}
