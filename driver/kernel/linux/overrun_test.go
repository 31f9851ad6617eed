//go:build kernel

package linux

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/sirupsen/logrus"
	"github.com/sirupsen/logrus/hooks/test"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

// TestLinuxWatchOverrun overflows the socket for notifications. Watch must subscribe again and report that it missed changes,
// so that the next reconcile compares everything.
func TestLinuxWatchOverrun(t *testing.T) {
	t.Parallel()
	log, logged := test.NewNullLogger()
	log.SetLevel(logrus.DebugLevel)
	var k *Kernel
	if err := lantest.NewNamespace(t).In(func() (err error) { k, err = Open(Config{Log: log}); return err }); err != nil {
		t.Fatal(err)
	}
	defer k.Close()
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- k.Watch(ctx, make(chan struct{}, 1)) }()
	defer func() { cancel(); <-ended }()
	watching := func() error {
		if _, known := k.ChangedLinks(); !known {
			return errors.New("changes are unknown")
		}
		return nil
	}
	lantest.Await(t, "Watch has subscribed", watching)

	want := kernel.State{}
	want.Put(kernel.Link{Name: "is-v1", Kind: kernel.VXLAN, MTU: 1450, VNI: 1, Local: netip.MustParseAddr("192.0.2.1"), Port: 8475})
	for n := range 30000 {
		want.Put(kernel.FDB{Dev: "is-v1", MAC: cluster.MAC{2, 0, 0, 0, byte(n >> 8), byte(n)}, Dst: netip.MustParseAddr("192.0.2.2")})
	}
	k.watcher.mu.Lock() // This stalls the reader at the first notification.
	err := k.Do(ctx, kernel.Diff(kernel.State{}, want, kernel.Options{}))
	k.watcher.mu.Unlock()
	if err != nil {
		t.Fatal(err)
	}
	lantest.Await(t, "Watch notices the overrun", func() error {
		if !slices.ContainsFunc(logged.AllEntries(), func(e *logrus.Entry) bool { return strings.Contains(e.Message, "overflowed") }) {
			return errors.New("nothing is logged")
		}
		return nil
	})
	if watching() == nil {
		t.Error("ChangedLinks claims to know all changes after an overrun")
	}
	lantest.Await(t, "Watch has subscribed again", watching)
}
