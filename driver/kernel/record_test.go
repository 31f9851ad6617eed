package kernel_test

import (
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
)

func recordOf(o kernel.Object) string {
	if g, ok := o.(kernel.Guard); ok {
		return g.Record()
	}

	return o.String()
}

// An upgrade and a rollback keep an object only if both releases use the same record.
func TestRecordsOfPreviousRelease(t *testing.T) {
	host := kerneltest.TypicalHost()

	for _, record := range []string{
		"clamp-gwbridge 1400",
		"drop-proxied tcp :: 25 25",
		"drop-proxied udp 2001:db8::10 5000 5010",
		"drop-strangers 192.0.2.1:8475",
		"no-containers 192.0.2.7:4789",
		"notrack 192.0.2.1:8475",
		"notrack gre 192.0.2.1",
		"notrack ipip 2001:db8::1",
		"only-encrypted [fd69:7374:686d:7573::1]:8477",
		"only-in-overlay 10.8.0.0/16",
		"only-on-link 192.0.2.1:8475 8476 24 eth0",
		"only-on-link [fd77::1]:8475 8476 64 eth1",
		"only-published fd0a::/64",
		"passage 1 3",
		"passage 3 5 untracked",
		"pool 10.10.0.0/16 network 10 nat as 192.0.2.10",
		"pool 10.2.0.0/16 network 2 internal",
		"pool 10.3.0.0/16 network 3",
		"pool 10.6.0.0/16 network 6 nat-hosts bridge is-b2",
		"pool 10.7.0.0/16 network 7 nat sealed",
		"reset-proxied",
		"reset-unused 10.3.0.0/16",
	} {
		if o, ok := kernel.ParseRecord(record); !ok || host[o.Key()] != o || recordOf(o) != record {
			t.Errorf("%q is parsed as %#v, %t", record, o, ok)
		}
	}
}

func TestInvalidRecords(t *testing.T) {
	for _, record := range []string{
		"", "other", "drop-input eth0", "reset-proxied 1", "notrack", "notrack gre", "notrack vlan 192.0.2.1", "notrack invalid AddrPort",
		"only-published", "only-published 10.1.0.0", "only-published invalid Prefix", "only-published 10.1.0.0/16 eth0",
		"only-on-link 192.0.2.1:8475 8476 33 eth0", "only-on-link 192.0.2.1:8475 8476 -1 eth0", "clamp-gwbridge 65536", "drop-proxied tcp :: 25",
		"pool", "pool invalid Prefix network 1", "pool 10.1.0.0/16", "pool 10.1.0.0/16 network 1 other", "pool 10.1.0.0/16 network 1 as",
		"passage", "passage 1", "passage 1 x",
	} {
		if o, ok := kernel.ParseRecord(record); ok {
			t.Errorf("%q is parsed as %#v", record, o)
		}
	}
}
