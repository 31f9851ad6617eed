package nftconn

import (
	"encoding/binary"
	"errors"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/userdata"
	"github.com/mdlayher/netlink"
	"golang.org/x/sys/unix"
)

func request(kind int, f nftables.TableFamily, flags netlink.HeaderFlags, attributes []byte) netlink.Message {
	return netlink.Message{
		Header: netlink.Header{Type: netlink.HeaderType(unix.NFNL_SUBSYS_NFTABLES<<8 | kind), Flags: netlink.Request | flags},
		Data:   append([]byte{byte(f), unix.NFNETLINK_V0, 0, 0}, attributes...),
	}
}

// batchBorder returns the message that begins or ends a transaction.
func batchBorder(kind netlink.HeaderType) []netlink.Message {
	return []netlink.Message{{
		Header: netlink.Header{Type: kind, Flags: netlink.Request},
		Data:   []byte{unix.AF_UNSPEC, unix.NFNETLINK_V0, 0, unix.NFNL_SUBSYS_NFTABLES},
	}}
}

// transactRaw sends a transaction in which only the last message requests an acknowledgement.
func (c *Conn) transactRaw(messages ...netlink.Message) error {
	batch := slices.Concat(batchBorder(unix.NFNL_MSG_BATCH_BEGIN), messages, batchBorder(unix.NFNL_MSG_BATCH_END))
	if _, err := c.socket.SendMessages(batch); err != nil {
		return err
	}
	if _, err := c.socket.Receive(); err != nil {
		return err
	}

	c.commits++

	return nil
}

// CreateHashSets creates a table and sets for the results of a hash expression, unless they exist. The nft program can load a
// saved ruleset with such a set only if the set has a typeof declaration, which the library cannot express.
func (c *Conn) CreateHashSets(t *nftables.Table, names ...string) error {
	// The declaration "typeof numgen inc mod 1" stands for 32 bits in host byte order (numgen_expr_build_udata in nft's src/numgen.c).
	const hostOrder, numgen = 1, 23

	var generator []byte
	for attribute, value := range []uint32{unix.NFT_NG_INCREMENTAL, 1, 0} {
		generator = userdata.AppendUint32(generator, userdata.Type(attribute), value)
	}

	declaration := userdata.AppendUint32(nil, userdata.NFTNL_UDATA_SET_KEYBYTEORDER, hostOrder)
	declaration = userdata.Append(declaration, userdata.NFTNL_UDATA_SET_KEY_TYPEOF, userdata.Append(userdata.AppendUint32(nil, 0, numgen), 1, generator))

	table, err := netlink.MarshalAttributes([]netlink.Attribute{{Type: unix.NFTA_TABLE_NAME, Data: []byte(t.Name + "\x00")}})
	if err != nil {
		return err
	}

	messages := []netlink.Message{request(unix.NFT_MSG_NEWTABLE, t.Family, netlink.Create, table)}

	for i, name := range names {
		set := netlink.NewAttributeEncoder()
		set.ByteOrder = binary.BigEndian
		set.String(unix.NFTA_SET_TABLE, t.Name)
		set.String(unix.NFTA_SET_NAME, name)
		set.Uint32(unix.NFTA_SET_ID, uint32(i))
		set.Uint32(unix.NFTA_SET_KEY_TYPE, nftables.TypeInteger.GetNFTMagic())
		set.Uint32(unix.NFTA_SET_KEY_LEN, 4)
		set.Bytes(unix.NFTA_SET_USERDATA, declaration)

		encoded, err := set.Encode()
		if err != nil {
			return err
		}

		messages = append(messages, request(unix.NFT_MSG_NEWSET, t.Family, netlink.Create, encoded))
	}

	messages[len(messages)-1].Header.Flags |= netlink.Acknowledge

	return c.transactRaw(messages...)
}

// ErrNoWildcard means that the kernel is older than Linux 6.17.
var ErrNoWildcard = errors.New("the kernel does not support wildcard hooks")

// CreateWildcardChain replaces a netdev table with a table whose only chain hooks the egress of all present and future
// interfaces. The library can only name one interface.
//
// A libnftnl without wildcard hooks omits this chain from its results. nft then finds rules without a chain, assumes a
// concurrent change, and starts again forever (rule_init_cache in its src/cache.c). No encoding avoids that, because the
// kernel reports every prefix with the attribute that such a library rejects. A list of interface names would be readable,
// but would miss the names that users choose. docs/policy.md has commands that work.
func (c *Conn) CreateWildcardChain(t *nftables.Table, name string) error {
	table, err := netlink.MarshalAttributes([]netlink.Attribute{{Type: unix.NFTA_TABLE_NAME, Data: []byte(t.Name + "\x00")}})
	if err != nil {
		return err
	}

	chain, err := wildcardChain(t.Name, name)
	if err != nil {
		return err
	}

	err = c.transactRaw(
		request(unix.NFT_MSG_NEWTABLE, t.Family, netlink.Create, table),
		request(unix.NFT_MSG_DELTABLE, t.Family, 0, table),
		request(unix.NFT_MSG_NEWTABLE, t.Family, netlink.Create, table),
		request(unix.NFT_MSG_NEWCHAIN, t.Family, netlink.Create|netlink.Acknowledge, chain),
	)
	if errors.Is(err, unix.EINVAL) {
		return ErrNoWildcard
	}

	return err
}

// wildcardChain encodes a chain that selects its interfaces by the empty name prefix.
func wildcardChain(table, name string) ([]byte, error) {
	const hookDevices, devicePrefix = 4, 2 // NFTA_HOOK_DEVS, NFTA_DEVICE_PREFIX

	chain := netlink.NewAttributeEncoder()
	chain.ByteOrder = binary.BigEndian
	chain.String(unix.NFTA_CHAIN_TABLE, table)
	chain.String(unix.NFTA_CHAIN_NAME, name)
	chain.String(unix.NFTA_CHAIN_TYPE, string(nftables.ChainTypeFilter))

	chain.Nested(unix.NFTA_CHAIN_HOOK, func(hook *netlink.AttributeEncoder) error {
		hook.Uint32(unix.NFTA_HOOK_HOOKNUM, uint32(*nftables.ChainHookEgress))
		hook.Uint32(unix.NFTA_HOOK_PRIORITY, 0)

		hook.Nested(hookDevices, func(devices *netlink.AttributeEncoder) error {
			devices.String(devicePrefix, "")
			return nil
		})

		return nil
	})

	return chain.Encode()
}
