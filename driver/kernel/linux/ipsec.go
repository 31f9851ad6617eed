package linux

import (
	"context"
	"errors"
	"fmt"
	"net/netip"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// IPsecPolicies implements Kernel. It decodes the dump itself, because the library needs one dump for each address family.
func (fw *firewall) IPsecPolicies(ctx context.Context) (out []kernel.IPsecPolicy, err error) {
	var messages [][]byte

	err = fw.inHost(func() (err error) {
		messages, err = retry(ctx, func() ([][]byte, error) {
			request := nl.NewNetlinkRequest(nl.XFRM_MSG_GETPOLICY, unix.NLM_F_DUMP)
			request.AddData(nl.NewIfInfomsg(unix.AF_UNSPEC))

			return request.Execute(unix.NETLINK_XFRM, nl.XFRM_MSG_NEWPOLICY)
		})

		return err
	})
	if errors.Is(err, unix.EPROTONOSUPPORT) { // The kernel has no IPsec.
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("list IPsec policies: %w", err)
	}

	for _, m := range messages {
		const in, forward = 0, 2 // XFRM_POLICY_IN and XFRM_POLICY_FWD; the policies of single sockets have higher numbers

		policy := nl.DeserializeXfrmUserpolicyInfo(m)
		if policy.Dir != in && policy.Dir != forward {
			continue
		}

		s := policy.Sel
		prefix := func(a nl.XfrmAddress, bits uint8) netip.Prefix {
			if s.Family == unix.AF_INET {
				return netip.PrefixFrom(netip.AddrFrom4([4]byte(a[:4])), int(bits))
			}

			return netip.PrefixFrom(netip.AddrFrom16(a), int(bits))
		}

		p := kernel.IPsecPolicy{Forwarded: policy.Dir == forward, Src: prefix(s.Saddr, s.PrefixlenS), Dst: prefix(s.Daddr, s.PrefixlenD), Protocol: s.Proto}
		if s.DportMask == 0xffff {
			p.Port = nl.Swap16(s.Dport)
		}

		out = append(out, p)
	}

	return out, nil
}
