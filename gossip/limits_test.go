package gossip

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/labels"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// TestManyExchangesAtOnce starts ten times as many exchanges with one host as that host serves concurrently.
func TestManyExchangesAtOnce(t *testing.T) {
	simulate(t, func(s *sim) {
		s.startAll(2)
		var calls sync.WaitGroup
		for range 10 * maxIncomingExchanges {
			calls.Go(func() {
				if err := s.hosts[1].exchange(context.Background(), hostID(0), addrOf(0)); err != nil {
					s.Error(err)
				}
			})
		}
		calls.Wait()
	})
}

// TestStalledExchanges occupies every slot for incoming exchanges with a peer that sends nothing. Small changes must
// still spread, and exchanges must work again after the timeout.
func TestStalledExchanges(t *testing.T) {
	simulate(t, func(s *sim) {
		s.startAll(2)
		for range maxIncomingExchanges {
			for from, h := range []*simHost{s.hosts[0], s.hosts[1]} {
				conn, err := h.node.Dial(context.Background(), addrOf(1-from), transport.Sync)
				if err != nil {
					s.Fatal(err)
				}
				defer conn.Close()
			}
		}
		s.hosts[0].Publish(recordsOf(1, 0, 2))
		s.await(time.Second, "a small change arrives", func() bool { return s.agree(all(2)) })
		s.hosts[0].Publish(recordsOf(1, 0, 2000))
		s.await(2*exchangeTimeout, "a large change arrives", func() bool { return s.agree(all(2)) })
	})
}

// TestMessageQueueOverflows delivers ten times as many datagrams as the queue holds. memberlist must not be blocked.
func TestMessageQueueOverflows(t *testing.T) {
	simulate(t, func(s *sim) {
		s.startAll(2)
		h := s.hosts[0]
		d, root := &delegate{messages: h.messages}, s.hosts[1].rootMessage()
		h.mu.Lock() // This stalls the receiver.
		for range 10 * cap(h.messages) {
			d.NotifyMsg(root)
		}
		h.mu.Unlock()
		s.hosts[1].Publish(recordsOf(1, 1, 5))
		s.await(5*time.Second, "the next change arrives", func() bool { return s.agree(all(2)) })
	})
}

// TestMoreHostsThanDirectUpdates checks that a change reaches the hosts beyond maxDirect, which receive it only through
// gossip.
func TestMoreHostsThanDirectUpdates(t *testing.T) {
	simulate(t, func(s *sim) {
		const n = maxDirect + 6
		s.startAll(n)
		s.hosts[7].Publish(recordsOf(1, 1000, 1002))
		s.await(3*time.Second, "the change arrives everywhere", func() bool { return s.agree(all(n)) })
	})
}

// TestJoinAmongDeadHosts lists ten times as many unreachable hosts in JOIN as are dialed in parallel.
func TestJoinAmongDeadHosts(t *testing.T) {
	simulate(t, func(s *sim) {
		s.start(0, nil).Publish(nil)
		dead := all(10*parallelDials + 2)[2:]
		s.setPartition(func(from, to netip.AddrPort) bool { return to != addrOf(0) && to != addrOf(1) })
		s.start(1, append(dead, 0)).Publish(nil)
		s.await(time.Minute, "the hosts find each other", func() bool { return s.agree(all(2)) })
	})
}

// largestRecords returns 5,000 endpoints that together use the maximum size of DNS names and labels that one host may publish.
func largestRecords() []cluster.Record {
	records := recordsOf(1, 0, 5000)
	name := strings.Repeat("n", cluster.HostNamesMax/len(records)/2-1)
	report := container.Report{Container: strings.Repeat("0", 64), Labels: map[string]string{"traefik": strings.Repeat("x", 1000)}}

	var budget labels.Budget
	for i := range records {
		records[i].Names, records[i].IPv6 = cluster.NamesOf([]string{name, name}), netip.MustParseAddr("fd00::1")
		records[i].Listing = budget.Describe(&report, "proxy=traefik")
	}
	return records
}

// TestLargestStreams exchanges ten streams, each of which exceeds the budget of an exchange.
func TestLargestStreams(t *testing.T) {
	source, entries := newTable(identity(0), 1), entriesOf(cluster.HostInfo{}, largestRecords())
	for n := 1; n <= 10; n++ {
		owner := newTable(identity(n), 1)
		owner.publish(entries)
		u, _ := owner.updateSince(summary{owner: hostID(n)})
		if size := len(appendUpdate(nil, u)); size < exchangeBudget || size > maxFrame {
			t.Fatalf("the stream has %d bytes, want %d to %d", size, exchangeBudget, maxFrame)
		}
		if _, err := source.merge(u); err != nil {
			t.Fatal(err)
		}
	}
	target := newTable(identity(11), 1)
	for round := 1; round <= 10; round++ {
		if got, _ := exchangeOnce(t, target, source, exchangeBudget); got.more != (round < 10) || got.invalid != nil {
			t.Fatalf("exchange %d: %+v", round, got)
		}
	}
	if target.root() != source.root() {
		t.Errorf("%d of 10 streams arrived", len(target.streams))
	}
}

// TestOversizedStream checks that a stream that does not fit into a message is reported and delays no other stream.
func TestOversizedStream(t *testing.T) {
	small, large, target := newTable(identity(0), 1), newTable(identity(1), 1), newTable(identity(2), 1)
	small.publish(entriesOf(cluster.HostInfo{}, recordsOf(1, 0, 1)))
	exchangeOnce(t, large, small, exchangeBudget)
	var entries []entry
	for n := range 2 * maxFrame / maxValue {
		entries = append(entries, entry{fmt.Sprintf("x%06d", n), strings.Repeat("v", maxValue)})
	}
	large.publish(entries)
	_, sender := exchangeOnce(t, target, large, exchangeBudget)
	if sender.invalid == nil || !strings.Contains(sender.invalid.Error(), "too many records") {
		t.Errorf("the sender reports %v", sender.invalid)
	}
	if got := slices.Collect(maps.Keys(target.streams)); !slices.Equal(got, []cluster.HostID{hostID(0)}) {
		t.Errorf("streams of %v arrived, want only the small one", got)
	}
}

func TestAddressBookKeepsNewestAddresses(t *testing.T) {
	var h contact
	var want []netip.AddrPort
	for n := range 10 * addressesKept {
		h.setAddress(addrOf(n))
		want = slices.Insert(want, 0, addrOf(n))
	}
	if !slices.Equal(h.Addresses, want[:addressesKept]) {
		t.Errorf("got %v, want %v", h.Addresses, want[:addressesKept])
	}
}

func TestLogThrottleIsBounded(t *testing.T) {
	log := logrus.New()
	log.SetOutput(io.Discard)
	throttle := newLogThrottle(log)
	for n := range 10 * logClasses {
		if text := strings.Repeat("x", n+1); !throttle.allow(text) || throttle.allow(text) || len(throttle.last) > logClasses {
			t.Fatalf("message %d is not logged exactly once, or too many classes are kept: %d", n, len(throttle.last))
		}
	}
}
