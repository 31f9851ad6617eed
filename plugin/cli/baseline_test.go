package cli

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestStatusWithBaseline(t *testing.T) {
	socket := fakePlugin(t, "GET status", `{"ready":true,"problems":[{"code":"option-unapplied"},{"code":"traffic-lost"}]}`)
	saved := func(version, problems string) string {
		return fmt.Sprintf(`{"version":%q,"problems":[%s],"members":[{"state":"alive","info":{"version":%[1]q}}]}`, version, problems)
	}

	for baseline, want := range map[string]string{
		saved("b9477a86", ""):                     "<nil>",
		saved("0.7.0", ""):                        "<nil>",
		"\ufeff" + saved("0.7.0", "") + "\r\n":    "<nil>",
		saved("0.8.0", `{"code":"traffic-lost"}`): "<nil>",
		saved("0.8.0", ""):                        ErrUnhealthy.Error(),
		saved("0.10.1+1.gabc", ""):                ErrUnhealthy.Error(),
		"":                                        "does not contain",
		`{"cluster":"the content of a backup file"}`: "does not contain",
	} {
		file := filepath.Join(t.TempDir(), "status.json")
		if err := os.WriteFile(file, []byte(baseline), 0o600); err != nil {
			t.Fatal(err)
		}

		if err := (Program{}).Run(t.Context(), io.Discard, "status", "--baseline", file, "--socket", socket); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("with the baseline %s: got %v, want %s", baseline, err, want)
		}
	}
}
