package nftconn

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/mdlayher/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/problem"
)

// The kernel rejects a transaction with ENOENT or EOPNOTSUPP if it lacks a function, but does not say which. This file
// finds out by trying each function of the transaction on its own.

// queued holds what the pending transaction adds.
type queued struct {
	chains []*nftables.Chain
	rules  []*nftables.Rule
}

// AddChain queues a chain.
func (c *Conn) AddChain(chain *nftables.Chain) *nftables.Chain {
	c.queued.chains = append(c.queued.chains, chain)
	return c.Conn.AddChain(chain)
}

// AddRule queues a rule.
func (c *Conn) AddRule(r *nftables.Rule) *nftables.Rule {
	c.queued.rules = append(c.queued.rules, r)
	return c.Conn.AddRule(r)
}

// explainNoTables explains the errors with which a kernel without nftables answers any request.
func explainNoTables(err error) error {
	if errors.Is(err, unix.EINVAL) || errors.Is(err, unix.EPROTONOSUPPORT) {
		return problem.LacksModules(err, "nf_tables")
	}

	return err
}

// explain adds the function that the kernel lacks to the error of a transaction. The calling thread must still be in the
// network namespace of the connection.
func (d Dialer) explain(err error, q queued) error {
	if !errors.Is(err, unix.ENOENT) && !errors.Is(err, unix.EOPNOTSUPP) {
		return err
	}

	c, dialErr := d.Dial() // The failed connection may have unread replies.
	if dialErr != nil {
		return err
	}
	defer c.Close()

	if missing := c.missingFamily(q); missing != "" {
		return fmt.Errorf("the kernel was built without nftables tables of the family %s; boot a kernel that has CONFIG_NF_TABLES_%s (%w)",
			strings.ToLower(missing), missing, err)
	}
	if missing := c.missingModules(q); len(missing) > 0 {
		return problem.LacksModules(err, missing...)
	}
	if errors.Is(err, unix.EOPNOTSUPP) {
		return fmt.Errorf("the kernel does not support a hook of these rules, or a statement in that hook; boot a newer kernel (%w)", err)
	}

	return fmt.Errorf("a table, chain, set or interface that the rules refer to no longer exists (%w)", err)
}

// familyOptions has the names of the table families in the kernel's build configuration.
var familyOptions = map[nftables.TableFamily]string{
	nftables.TableFamilyINet:   "INET",
	nftables.TableFamilyIPv4:   "IPV4",
	nftables.TableFamilyIPv6:   "IPV6",
	nftables.TableFamilyARP:    "ARP",
	nftables.TableFamilyNetdev: "NETDEV",
}

// missingFamily returns the name of a family in which the kernel cannot create a base chain, or "".
func (c *Conn) missingFamily(q queued) string {
	tried := map[nftables.TableFamily]bool{}

	for _, chain := range q.chains {
		family := chain.Table.Family
		if chain.Type == nftables.ChainTypeFilter && !tried[family] && c.lacksChainType(family, chain.Type) {
			return familyOptions[family]
		}

		tried[family] = tried[family] || chain.Type == nftables.ChainTypeFilter
	}

	return ""
}

// missingModules returns the modules that the transaction needs and that the kernel cannot load.
func (c *Conn) missingModules(q queued) (missing []string) {
	isNAT := func(chain *nftables.Chain) bool { return chain.Type == nftables.ChainTypeNAT }
	if i := slices.IndexFunc(q.chains, isNAT); i >= 0 && c.lacksChainType(q.chains[i].Table.Family, nftables.ChainTypeNAT) {
		missing = append(missing, "nft_chain_nat")
	}

	tried := map[string]bool{}
	for _, r := range q.rules {
		for _, e := range r.Exprs {
			name := expressionName(r.Table.Family, e)
			module := moduleOf(r.Table.Family, name)

			if !tried[module] && c.lacksExpression(r.Table.Family, name) {
				missing = append(missing, module)
			}

			tried[module] = true
		}
	}

	slices.Sort(missing)

	return missing
}

// expressionName returns the kernel's name for the type of an expression.
func expressionName(family nftables.TableFamily, e expr.Any) string {
	encoded, _ := expr.Marshal(byte(family), e) // AddRule has already encoded the expression.
	attributes, _ := netlink.UnmarshalAttributes(encoded)

	for _, a := range attributes {
		if a.Type == unix.NFTA_EXPR_NAME {
			return unix.ByteSliceToString(a.Data)
		}
	}

	return ""
}

// moduleOf returns the module that implements a type of expression, unless the type is part of nf_tables itself.
func moduleOf(family nftables.TableFamily, expression string) string {
	switch expression {
	case "notrack":
		return "nft_ct"
	case "match", "target":
		return "nft_compat"
	case "fib", "reject":
		return "nft_" + expression + "_" + strings.ToLower(familyOptions[family])
	}

	return "nft_" + expression
}

// trialName is the name of the table and the chain in trials.
const trialName = "isthmus-trial"

// lacksChainType reports whether the kernel has no base chains of a type in a family.
func (c *Conn) lacksChainType(family nftables.TableFamily, kind nftables.ChainType) bool {
	err := c.try(trialMessage(unix.NFT_MSG_NEWTABLE, family, nil), trialMessage(unix.NFT_MSG_NEWCHAIN, family, func(chain *netlink.AttributeEncoder) {
		chain.String(unix.NFTA_CHAIN_NAME, trialName)
		chain.String(unix.NFTA_CHAIN_TYPE, string(kind))
		chain.Nested(unix.NFTA_CHAIN_HOOK, func(hook *netlink.AttributeEncoder) error {
			hook.Uint32(unix.NFTA_HOOK_HOOKNUM, 0) // Every family and type has this hook.
			hook.Uint32(unix.NFTA_HOOK_PRIORITY, 0)
			return nil
		})
	}))

	return errors.Is(err, unix.ENOENT) || errors.Is(err, unix.EOPNOTSUPP)
}

// lacksExpression reports whether the kernel does not know a type of expression. The trial omits the attributes of the
// expression, so the kernel rejects most types that it knows with EINVAL.
func (c *Conn) lacksExpression(family nftables.TableFamily, name string) bool {
	chain := trialMessage(unix.NFT_MSG_NEWCHAIN, family, func(chain *netlink.AttributeEncoder) {
		chain.String(unix.NFTA_CHAIN_NAME, trialName)
	})

	rule := trialMessage(unix.NFT_MSG_NEWRULE, family, func(rule *netlink.AttributeEncoder) {
		rule.String(unix.NFTA_RULE_CHAIN, trialName)
		rule.Nested(unix.NFTA_RULE_EXPRESSIONS, func(list *netlink.AttributeEncoder) error {
			list.Nested(unix.NFTA_LIST_ELEM, func(e *netlink.AttributeEncoder) error {
				e.String(unix.NFTA_EXPR_NAME, name)
				return nil
			})
			return nil
		})
	})

	return errors.Is(c.try(trialMessage(unix.NFT_MSG_NEWTABLE, family, nil), chain, rule), unix.ENOENT)
}

// trialMessage returns a request that creates the trial's table, or an object in that table.
func trialMessage(kind int, family nftables.TableFamily, describe func(*netlink.AttributeEncoder)) netlink.Message {
	attributes := netlink.NewAttributeEncoder()
	attributes.String(unix.NFTA_TABLE_NAME, trialName) // Chains and rules refer to their table with the same number.

	if describe != nil {
		describe(attributes)
	}

	encoded, _ := attributes.Encode() // Encoding fails only for oversized attributes.

	return request(kind, family, netlink.Create, encoded)
}

// try sends a transaction without its end, which the kernel checks and then discards (nfnetlink_rcv_batch in
// net/netfilter/nfnetlink.c). It returns the first error, and reads all replies.
func (c *Conn) try(messages ...netlink.Message) (first error) {
	for i := range messages {
		messages[i].Header.Flags |= netlink.Acknowledge
	}

	if _, err := c.socket.SendMessages(append(batchBorder(unix.NFNL_MSG_BATCH_BEGIN), messages...)); err != nil {
		return err
	}

	for range messages {
		if _, err := c.socket.Receive(); first == nil {
			first = err
		}
	}

	return first
}
