package nftconn

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/mdlayher/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// Querier reads nftables without the library, which omits the expressions that it does not know and ignores interrupted
// dumps. The zero value opens a socket in the calling thread's network namespace for each query.
type Querier struct {
	Sockets map[int]*nl.SocketHandle
}

// Query sends a request and returns the replies. names are the name of a table and of an object in that table. An
// empty name selects all objects.
func (q Querier) Query(message, flags int, family byte, names ...string) ([][]byte, error) {
	r := nl.NewNetlinkRequest(unix.NFNL_SUBSYS_NFTABLES<<8|message, flags)
	r.Sockets = q.Sockets
	r.AddData(&nl.Nfgenmsg{NfgenFamily: family, Version: nl.NFNETLINK_V0})

	attributes := []int{unix.NFTA_RULE_TABLE, unix.NFTA_RULE_CHAIN} // Sets and their elements use the same numbers.
	if message == unix.NFT_MSG_GETCHAIN {
		attributes = []int{unix.NFTA_CHAIN_TABLE, unix.NFTA_CHAIN_NAME}
	}

	for i, name := range names {
		if name != "" {
			r.AddData(nl.NewRtAttr(attributes[i], nl.ZeroTerminated(name)))
		}
	}

	return r.Execute(unix.NETLINK_NETFILTER, 0)
}

// Generation returns a number that each transaction increments.
func (q Querier) Generation() (uint32, error) {
	return generationIn(q.Query(unix.NFT_MSG_GETGEN, 0, 0))
}

// generation is like Querier.Generation. It reuses the socket, because closing a socket can block.
func (c *Conn) generation() (uint32, error) {
	messages, err := c.socket.Execute(request(unix.NFT_MSG_GETGEN, 0, 0, nil))

	var replies [][]byte
	for _, m := range messages {
		replies = append(replies, m.Data)
	}

	return generationIn(replies, err)
}

func generationIn(replies [][]byte, err error) (uint32, error) {
	for _, reply := range replies {
		attributes, _ := netlink.UnmarshalAttributes(reply[min(nl.SizeofNfgenmsg, len(reply)):])
		for _, a := range attributes {
			if a.Type == unix.NFTA_GEN_ID && len(a.Data) == 4 {
				return binary.BigEndian.Uint32(a.Data), nil
			}
		}
	}

	return 0, fmt.Errorf("read the generation of nftables: %w", cmp.Or(explainNoTables(err), errors.ErrUnsupported))
}

// ReadConsistent calls read repeatedly until nftables does not change during the call. A concurrent change can cause a
// dump to miss entries. The kernel flags such dumps (NLM_F_DUMP_INTR), but the library does not expose the flag. If
// nftables keeps changing, ReadConsistent eventually returns the latest result.
func ReadConsistent[T any](generation func() (uint32, error), read func() (T, error)) (T, error) {
	for n := 0; ; n++ {
		before, err := generation()
		found, failed := read()
		if err != nil || n == 20 {
			return found, errors.Join(err, failed)
		}
		if after, err := generation(); err == nil && after == before {
			return found, failed
		}
	}
}
