package main

import (
	"regexp"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/plugin/cli"
)

func TestPage(t *testing.T) {
	var page strings.Builder
	write(&page, cli.Program{}.Command(), "")
	for _, want := range []string{`.TH ISTHMUS 1 "" isthmus`, `\fBnode rm\fR \fIHOST\fR`, `\fB\-\-dead\fR`, `\fB\-\-gossip\-port\fR \fIPORT\fR, \fBGOSSIP_PORT\fR`, "Default: 7950."} {
		if !strings.Contains(page.String(), want) {
			t.Errorf("the page lacks %q", want)
		}
	}
	request := regexp.MustCompile(`^\.(TH|SH|TP|B|I|br|RS|RE)\b`)
	for line := range strings.Lines(page.String()) {
		if strings.HasPrefix(line, "'") || (strings.HasPrefix(line, ".") && !request.MatchString(line)) {
			t.Errorf("roff takes this for a request: %s", line)
		}
	}
}

func TestEscape(t *testing.T) {
	for text, want := range map[string]string{".hidden": `\&.hidden`, "a\n'b'": "a\n\\&'b'", `a\b-c`: `a\eb\-c`, "One. Two.": "One.\nTwo."} {
		if got := escape(text); got != want {
			t.Errorf("%q: %q, want %q", text, got, want)
		}
	}
}
