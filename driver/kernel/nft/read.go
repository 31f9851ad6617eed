package nft

import (
	"fmt"
	"net/netip"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/nftconn/match"
)

// Damaged is a placeholder that appears in a dump if our tables have been modified and contain no guard that could be
// marked as Broken.
var Damaged = kernel.Guard{Rule: kernel.DropInput, Broken: true}

// Read reconstructs the objects from our tables. If the tables differ from what Render generates for these objects, all guards
// are marked as Broken. If there are no guards, Damaged is added instead. Read need not generate the tables if they
// contain the objects of expected.
func Read(conn *nftconn.Conn, expected Tables) (_ kernel.State, err error) {
	var listings [len(tables)]nftconn.Listing

	found := kernel.State{}
	for i, table := range tables {
		if listings[i], err = conn.List(table, func(string) bool { return true }); err != nil {
			return nil, fmt.Errorf("table %s: %w", table.Name, err)
		}

		readRecords(listings[i], found)
		readSets(listings[i], found)
	}

	if !expected.Implement(found) {
		expected = Render(found)
	}

	for i, want := range expected.contents {
		if !listings[i].Matches(want) {
			markBroken(found)
		}
	}

	return found, nil
}

func markBroken(found kernel.State) {
	guarded := false
	for _, o := range found {
		if g, ok := o.(kernel.Guard); ok {
			g.Broken, guarded = true, true
			found.Put(g)
		}
	}
	if !guarded {
		found.Put(Damaged)
	}
}

// readRecords searches all chains, because version 0.9.0 attaches each record to the rules of its object.
func readRecords(l nftconn.Listing, out kernel.State) {
	for _, comments := range l.Comments {
		for _, comment := range comments {
			if record, ok := strings.CutPrefix(comment, recordPrefix); ok {
				if o, ok := kernel.ParseRecord(record); ok {
					out.Put(o)
				}
			}
		}
	}
}

// readSets adds the objects that are set elements to out.
func readSets(l nftconn.Listing, out kernel.State) {
	names := func(set string) map[string]bool {
		out := map[string]bool{}
		for _, e := range l.Elements[set] {
			out[unix.ByteSliceToString(e.Key)] = true
		}
		return out
	}
	for r, set := range linkSets {
		for dev := range names(set) {
			out.Put(kernel.Guard{Rule: r, Dev: dev})
		}
	}
	six, up6, forwarded, loose := names("gateways6"), names("uplinks6"), names("forwarded"), names("loose")
	for dev := range names("gateways") {
		out.Put(kernel.Gateway{Dev: dev, IPv6: six[dev]})
	}
	for dev := range names("uplinks") {
		out.Put(kernel.Uplink{Dev: dev, IPv6: up6[dev], Forward: forwarded[dev], Loose: loose[dev]})
	}
	for _, f := range match.Families {
		for r, set := range peerSets {
			for _, e := range l.Elements[set+f.Digit] {
				if ip, ok := netip.AddrFromSlice(e.Key); ok {
					out.Put(kernel.Guard{Rule: r, Peer: ip})
				}
			}
		}
		for _, e := range l.Elements["sources"+f.Digit] {
			if ip, ok := netip.AddrFromSlice(e.Key[min(unix.IFNAMSIZ, len(e.Key)):]); ok {
				out.Put(kernel.Source{Dev: unix.ByteSliceToString(e.Key[:unix.IFNAMSIZ]), IP: ip})
			}
		}
		for _, e := range l.Elements["ports"+f.Digit] {
			if size := int(f.Key.Bytes); len(e.Key) > size {
				host, _ := netip.AddrFromSlice(e.Key[:size])
				putPublish(out, host, e.Key[size:], e.Val)
			}
		}
		unspecified, _ := netip.AddrFromSlice(make([]byte, f.Key.Bytes))
		for _, e := range l.Elements["every"+f.Digit] {
			putPublish(out, unspecified, e.Key, e.Val)
		}
	}
}

// putPublish adds the PublishedPort that a map element describes to objects. key is in the format of portKey, and val
// is an address followed by a port.
func putPublish(objects kernel.State, host netip.Addr, key, val []byte) {
	n := host.BitLen() / 8
	if len(key) != 8 || len(val) < n+2 {
		return
	}
	to, _ := netip.AddrFromSlice(val[:n])
	port := func(b []byte) uint16 { return uint16(b[0])<<8 | uint16(b[1]) }
	for proto, number := range Protocols {
		if number == key[0] {
			objects.Put(kernel.PublishedPort{Proto: proto, Host: netip.AddrPortFrom(host, port(key[4:])), To: netip.AddrPortFrom(to, port(val[n:]))})
		}
	}
}
