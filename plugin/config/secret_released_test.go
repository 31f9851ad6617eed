package config

import (
	"cmp"
	"strings"
	"testing"
)

// TestReleasedKeys checks the key that each kind of key file yields. The expected values are those of release 0.9.0. They
// must never change, because a host with another key cannot reach its cluster.
func TestReleasedKeys(t *testing.T) {
	for _, c := range []struct{ name, content, key string }{
		{"text", " 0123456789abcdef\r\n", "0123456789abcdef"},
		{"quotes", "'0123456789abcdef'\n", "0123456789abcdef"},
		{"comment", "# a\r\n\"0123456789abcdef\"\r\n", "0123456789abcdef"},
		{"only a comment", "#0123456789abcdef", "#0123456789abcdef"},
		{"short in quotes", "\"fourteen bytes\"", "\"fourteen bytes\""},
		{"line endings", "01234567\r\n89ab\rcdef", "01234567\n89ab\ncdef"},
		{"invalid UTF-8", "0123456789abcdef\xfc\xff", "0123456789abcdef\xfc\xff"},
		{"UTF-8 with a mark", "\ufeff0123456789abcdef", "0123456789abcdef"},
		{"invalid UTF-8 with a mark", "\ufeff0123456789abcdef\xfc", "0123456789abcdef\xfc"},
		{"zero byte after a mark", "\ufeff0123456789abcdef\x00", "0123456789abcdef\x00"},
		{"UTF-16LE", "\xff\xfe0\x001\x002\x003\x004\x005\x006\x007\x008\x009\x00a\x00b\x00c\x00d\x00e\x00f\x00\r\x00\n\x00", "0123456789abcdef"},
		{"UTF-16BE", "\xfe\xff\x000\x001\x002\x003\x004\x005\x006\x007\x008\x009\x00a\x00b\x00c\x00d\x00e\x00f", "0123456789abcdef"},
		{"UTF-16LE without a mark", "0\x001\x002\x003\x004\x005\x006\x007\x008\x009\x00a\x00b\x00c\x00d\x00e\x00f\x00\n\x00", "0123456789abcdef"},
		{"UTF-16BE without a mark", "\x000\x001\x002\x003\x004\x005\x006\x007\x008\x009\x00a\x00b\x00c\x00d\x00e\x00f", "0123456789abcdef"},
		{"short UTF-16", "\xff\xfe0\x001\x002\x003\x004\x005\x006\x007\x00", "\xff\xfe0\x001\x002\x003\x004\x005\x006\x007\x00"},
		{"binary", "\x8f\x01\xd8\r\x93\xfe\x7f\x10\xa5\xc3(\xe2\x82\x1b\xf0\x9f\x02", "\x8f\x01\xd8\n\x93\xfe\x7f\x10\xa5\xc3(\xe2\x82\x1b\xf0\x9f\x02"},
		{"zero at an even offset", "\x8f\x01\x00A\x93\xfe\x7f\x10\xa5\xc3(\xe2\x82\x1b\xf0\x9f", "\u8f01A\u93fe\u7f10\ua5c3\u28e2\u821b\uf09f"},
		{"zero at an odd offset", "\x8f\x00\x01A\x93\xfe\x7f\x10\xa5\xc3(\xe2\x82\x1b\xf0\x9f", "\u008f\u4101\ufe93\u107f\uc3a5\ue228\u1b82\u9ff0"},
		{"zeros at both offsets", "\x8f\x00\x00A\x93\xfe\x7f\x10\xa5\xc3(\xe2\x82\x1b\xf0\x9f", "\u008f\u4100\ufe93\u107f\uc3a5\ue228\u1b82\u9ff0"},
		{"surrogate and odd length", "\x8f\x00\x01\u0613\xfe\x7f\x10\xa5\xc3(\xe2\x82\x1b\xf0\x9f\x02", "\u008f\ufffd\ufe93\u107f\uc3a5\ue228\u1b82\u9ff0\ufffd"},
		{"binary like a mark", "\xff\xfe\x01A\x93\xfe\x7f\x10\xa5\xc3(\xe2\x82\x1b\xf0\x9f", "\u4101\ufe93\u107f\uc3a5\ue228\u1b82\u9ff0"},
	} {
		got, err := check(t, "--node-name=a", "--key-file="+write(t, c.content))
		if err != nil || string(got.Secret) != c.key {
			t.Errorf("%s: got %+q, %v; want %+q", c.name, string(got.Secret), err, c.key)
		}

		if legacy := cmp.Or(string(got.LegacySecret), c.key); legacy != strings.TrimSpace(c.content) {
			t.Errorf("%s: the legacy key is %+q", c.name, legacy)
		}
	}
}
