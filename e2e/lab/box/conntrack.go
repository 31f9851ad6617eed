package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"strconv"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// fillConntrack creates connection tracking entries until the table of this network namespace is full. The entries are
// assured, so the kernel does not evict them. They expire after the given number of seconds.
func fillConntrack(_ context.Context, args []string) error {
	const confirmedAndAssured = 1<<1 | 1<<2 | 1<<3 // linux/netfilter/nf_conntrack_common.h

	seconds, err := strconv.ParseUint(args[0], 10, 32)
	if err != nil {
		return err
	}

	socket, err := nl.Subscribe(unix.NETLINK_NETFILTER)
	if err != nil {
		return err
	}
	defer socket.Close()

	sockets := map[int]*nl.SocketHandle{unix.NETLINK_NETFILTER: {Socket: socket}}
	server := []byte{192, 0, 2, 1}

	for i := range uint32(1 << 20) {
		client := binary.BigEndian.AppendUint32(nil, 240<<24|i)

		r := nl.NewNetlinkRequest(unix.NFNL_SUBSYS_CTNETLINK<<8|nl.IPCTNL_MSG_CT_NEW, unix.NLM_F_CREATE|unix.NLM_F_ACK)
		r.Sockets = sockets
		r.AddData(&nl.Nfgenmsg{NfgenFamily: unix.AF_INET, Version: nl.NFNETLINK_V0})
		r.AddData(udpTuple(nl.CTA_TUPLE_ORIG, client, server))
		r.AddData(udpTuple(nl.CTA_TUPLE_REPLY, server, client))
		r.AddData(nl.NewRtAttr(nl.CTA_TIMEOUT, nl.BEUint32Attr(uint32(seconds))))
		r.AddData(nl.NewRtAttr(nl.CTA_STATUS, nl.BEUint32Attr(confirmedAndAssured)))

		if _, err := r.Execute(unix.NETLINK_NETFILTER, 0); errors.Is(err, unix.ENOMEM) {
			return nil
		} else if err != nil {
			return fmt.Errorf("create entry %d: %w", i, err)
		}
	}

	return errors.New("the table is too large to fill")
}

// flushConntrack deletes all connection tracking entries of this network namespace.
func flushConntrack(context.Context, []string) error {
	r := nl.NewNetlinkRequest(unix.NFNL_SUBSYS_CTNETLINK<<8|nl.IPCTNL_MSG_CT_DELETE, unix.NLM_F_ACK)
	r.AddData(&nl.Nfgenmsg{Version: nl.NFNETLINK_V0})
	_, err := r.Execute(unix.NETLINK_NETFILTER, 0)

	return err
}

func udpTuple(kind int, from, to []byte) *nl.RtAttr {
	t := nl.NewRtAttr(unix.NLA_F_NESTED|kind, nil)

	addrs := t.AddRtAttr(unix.NLA_F_NESTED|nl.CTA_TUPLE_IP, nil)
	addrs.AddRtAttr(nl.CTA_IP_V4_SRC, from)
	addrs.AddRtAttr(nl.CTA_IP_V4_DST, to)

	ports := t.AddRtAttr(unix.NLA_F_NESTED|nl.CTA_TUPLE_PROTO, nil)
	ports.AddRtAttr(nl.CTA_PROTO_NUM, []byte{unix.IPPROTO_UDP})
	ports.AddRtAttr(nl.CTA_PROTO_SRC_PORT, nl.BEUint16Attr(echoPort))
	ports.AddRtAttr(nl.CTA_PROTO_DST_PORT, nl.BEUint16Attr(echoPort))

	return t
}
