package vip

import (
	"fmt"
	"strings"
	"testing"
)

func TestAdd(t *testing.T) {
	for _, c := range []struct{ name, value, want string }{
		{"Web", " FD00::8 , 10.0.0.8\r\n", "db=10.0.0.9 web=10.0.0.8,fd00::8"},
		{"api.example", "::ffff:10.0.0.8", "api.example=10.0.0.8 db=10.0.0.9"},
		{"", "10.0.0.8", "as in vip.web"},
		{"a b", "10.0.0.8", "as in vip.web"},
		{"tasks.web", "10.0.0.8", "reserved"},
		{"DB", "10.0.0.8", "defined twice"},
		{"web", "10.0.0.9", "already the address of service db"},
		{"web", "", "not an IP address"},
		{"web", "10.0.0.8/24", "not an IP address"},
		{"web", "fe80::1%eth0", "not an IP address"},
		{"web", "10.0.0.7,10.0.0.8", "at most one"},
	} {
		o := Options("db=10.0.0.9")
		err := o.Add(c.name, c.value)

		if string(o) != c.want && (err == nil || !strings.Contains(err.Error(), c.want)) {
			t.Errorf("vip.%s=%s: got %q, %v; want %q", c.name, c.value, o, err, c.want)
		}
	}
}

func TestMaxServices(t *testing.T) {
	var o Options
	for n := range MaxServices + 1 {
		if err := o.Add(fmt.Sprint("s", n), fmt.Sprint("10.0.0.", n)); (err == nil) != (n < MaxServices) {
			t.Fatalf("service %d: %v", n+1, err)
		}
	}
}

func FuzzAdd(f *testing.F) {
	f.Add("web", "10.0.0.8,fd00::8")
	f.Fuzz(func(t *testing.T, name, value string) {
		var o Options
		if o.Add(name, value) != nil {
			return
		}

		if s := o.Services(); len(s) != 1 || len(s[0].Addrs) != 1+strings.Count(value, ",") {
			t.Errorf("vip.%s=%s is stored as %q", name, value, o)
		}
	})
}
