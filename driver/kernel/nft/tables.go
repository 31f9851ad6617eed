package nft

import (
	"maps"

	"github.com/google/nftables"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
)

// TableName is the name of our nftables tables, in the families inet and arp.
const TableName = "isthmus"

var tables = [...]*nftables.Table{
	{Name: TableName, Family: nftables.TableFamilyINet},
	{Name: TableName, Family: nftables.TableFamilyARP},
}

// Tables are our tables for a set of firewall objects. Their methods only queue commands, so nothing changes until the caller
// flushes the connection.
type Tables struct {
	objects  kernel.State
	contents [len(tables)]ruleset.Ruleset
}

// Render generates the tables for the firewall objects in state, which must not be modified afterwards.
func Render(state kernel.State) Tables {
	s := sortObjects(state)

	return Tables{state, [...]ruleset.Ruleset{s.inetTable(), s.arpTable()}}
}

// Implement reports whether t was generated for exactly the given objects.
func (t Tables) Implement(objects kernel.State) bool {
	return t.objects != nil && maps.Equal(t.objects, objects)
}

// Replace replaces our tables with t. A table that would be empty is deleted.
func (t Tables) Replace(conn *nftconn.Conn) error {
	for i, table := range tables {
		if err := conn.Replace(table, t.contents[i]); err != nil {
			return err
		}
	}

	return nil
}

// Update turns the tables previous into t by deleting and adding set elements, which is all that most container starts
// need. It fails if the tables have any other difference.
func (t Tables) Update(conn *nftconn.Conn, previous Tables) error {
	for i, table := range tables {
		if err := conn.UpdateElements(table, previous.contents[i], t.contents[i]); err != nil {
			return err
		}
	}

	return nil
}
