package linux

import (
	"maps"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/nft"
	"github.com/isthmus-net/isthmus/internal/nftconn"
)

// This file reads and writes our nftables tables.

// tableCacheLifetime is shorter than the time between periodic reconciles, so that the repair of the tables never depends
// on the generation alone.
const tableCacheLifetime = 4 * time.Second

// tableCache holds what is known about our tables. Kernel.mu protects the value.
type tableCache struct {
	objects    kernel.State // result of the last read
	generation uint32       // of nftables before that read
	readAt     time.Time

	written nft.Tables // what this process wrote last
}

// dumpTables adds the objects in our nftables tables to state.
func (fw *firewall) dumpTables(conn *nftconn.Conn, state kernel.State) error {
	generation, err := fw.querier().Generation()
	if err != nil {
		return err
	}

	cache := &fw.tables
	if generation != cache.generation || time.Since(cache.readAt) > tableCacheLifetime {
		read, err := nftconn.ReadConsistent(fw.querier().Generation, func() (kernel.State, error) { return nft.Read(conn, cache.written) })
		if err != nil {
			return err
		}

		cache.objects = read
		cache.generation = generation
		cache.readAt = time.Now()
	}

	maps.Copy(state, cache.objects)
	maps.Copy(state, fw.omitted.guards)

	return nil
}

// writeTables makes our tables implement want, in one transaction. It must follow dumpTables. If the tables are as this
// process wrote them, it changes only the set elements that differ. It replaces the tables if that is not enough, or fails.
func (fw *firewall) writeTables(want kernel.State) error {
	previous := fw.tables.written
	next := nft.Render(want)

	update := func(c *nftconn.Conn) error {
		fw.additions.expectElements(fw.tables.generation)
		return next.Update(c, previous)
	}

	isUpdated := previous.Implement(fw.tables.objects) && fw.nft.Transact(update) == nil
	if !isUpdated {
		if err := fw.nft.Transact(next.Replace); err != nil {
			return err
		}
	}

	fw.tables.written = next

	return nil
}
