package textfile

import (
	"errors"
	"testing"
)

func TestDecode(t *testing.T) {
	for name, c := range map[string]struct {
		content, want string
		err           error
	}{
		"empty":                 {"", "", nil},
		"one byte":              {"a", "a", nil},
		"UTF-8":                 {"aü\n", "aü\n", nil},
		"UTF-8 with a mark":     {"\xef\xbb\xbfaü\n", "aü\n", nil},
		"little-endian UTF-16":  {"\xff\xfea\x00\xfc\x00\r\x00\n\x00", "aü\n", nil},
		"big-endian UTF-16":     {"\xfe\xff\x00a\x00\xfc\x00\n", "aü\n", nil},
		"only a mark":           {"\xff\xfe", "", nil},
		"line endings":          {"a\r\nb\rc\n", "a\nb\nc\n", nil},
		"Latin-1":               {"a\xfc", "a\xfc", nil},
		"UTF-16 without a mark": {"a\x00b\x00", "a\x00b\x00", ErrZeroBytes},
		"UTF-32":                {"\xff\xfe\x00\x00a\x00\x00\x00", "\x00a\x00", ErrZeroBytes},
	} {
		if got, err := Decode([]byte(c.content)); got != c.want || !errors.Is(err, c.err) {
			t.Errorf("%s: got %q, %v; want %q, %v", name, got, err, c.want, c.err)
		}
	}
}
