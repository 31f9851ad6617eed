package cli

import (
	"encoding/json"
	"io"
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

func TestEscaper(t *testing.T) {
	for text, want := range map[string]string{
		"caf\u00e9\t'a'\n":    "caf\u00e9\t'a'\n",
		"\x1b[31mbad\x1b[0m":  "\x1b[31mbad\x1b[0m",
		"\x1b[8m\x1b]0;x\a\r": `\x1b[8m\x1b]0;x\a\r`,
		"\u009b\u202e\x7f":    `\u009b\u202e\x7f`,
		"\x9b":                "\ufffd",
		licenses:              licenses,
	} {
		var out strings.Builder

		n, err := io.WriteString(escaper{to: &out, keepsColors: true}, text)
		if n != len(text) || err != nil || out.String() != want {
			t.Errorf("%.40q: got %.40q, %d, %v; want %.40q", text, out.String(), n, err, want)
		}
	}
}

func TestShowEscapesOnlyText(t *testing.T) {
	const name = "db\x1b[31m\r\n"

	show := func(c console) string {
		var out strings.Builder
		var cmd cobra.Command
		cmd.SetOut(&out)

		err := c.show(&cmd, name, func(w io.Writer) {
			io.WriteString(w, name)
			paragraph(w, "", "%s", name)
		})
		if err != nil {
			t.Fatal(err)
		}

		return out.String()
	}

	if got, want := show(console{}), `db\x1b[31m\r`+"\n"+`db\x1b[31m\r\n`+"\n"; got != want {
		t.Errorf("the text is %q, want %q", got, want)
	}

	var got string
	if err := json.Unmarshal([]byte(show(console{json: true})), &got); err != nil || got != name {
		t.Errorf("the JSON contains %q, %v", got, err)
	}
}
