//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

const (
	// postgresStart does what the public image does: it creates a database if the volume is empty.
	postgresStart = `#!/bin/sh -e
export PGDATA=/var/lib/postgresql/data
chown postgres $PGDATA
chmod 700 $PGDATA
echo "$POSTGRES_PASSWORD" >/password
if [ ! -e $PGDATA/PG_VERSION ]; then
	su postgres -c 'BIN/initdb --no-sync --auth-host=scram-sha-256 --pwfile=/password'
	echo 'host all all all scram-sha-256' >>$PGDATA/pg_hba.conf
fi
exec su postgres -c 'exec BIN/postgres -h 0.0.0.0 -k ""'
`
	// redisStart applies the defaults of the public image.
	redisStart = "#!/bin/sh\nexec /opt/redis-server \"$@\" --dir /data --protected-mode no\n"

	// scpStandIn implements scp -rp DIRECTORY HOST:PARENT with the ssh of installStandIns.
	scpStandIn = `#!/bin/sh
(echo "base64 -d <<END | tar -xC ${3#*:}"; tar -cC "${2%/*}" "${2##*/}" | base64; echo END) | ssh "${3%:*}" sh
`
)

// buildPostgres builds the image postgres:17-alpine from this machine's PostgreSQL.
func buildPostgres(t *testing.T, h *lab.Host) {
	t.Helper()

	installed, _ := filepath.Glob("/usr/lib/postgresql/*/bin/initdb")
	if len(installed) == 0 {
		t.Fatal("PostgreSQL is missing: run scripts/install e2e")
	}

	bin := filepath.Dir(installed[0])
	root := filepath.Dir(bin)
	share := "/usr/share/postgresql/" + filepath.Base(root)

	files := programFiles(t, bin+"/psql")
	maps.Copy(files, programFiles(t, bin+"/pg_isready"))
	files["/etc/passwd"] = "root:x:0:0::/:/bin/sh\npostgres:x:70:70::/:/bin/sh\n"
	files["/start"] = strings.ReplaceAll(postgresStart, "BIN", bin)

	patterns := []string{
		bin + "/initdb", bin + "/postgres", root + "/lib/plpgsql.so", root + "/lib/dict_snowball.so", "/usr/share/zoneinfo/UTC",
		share + "/*.*", share + "/extension/plpgsql*", share + "/timezonesets/Default", share + "/tsearch_data/*.stop",
	}

	for _, pattern := range slices.Concat(patterns, sharedLibraries(t, bin+"/initdb"), sharedLibraries(t, bin+"/postgres")) {
		paths, _ := filepath.Glob(pattern)
		for _, path := range paths {
			content, err := os.ReadFile(path)
			files[path] = lab.Must(t)(string(content), err)
		}
	}

	commitImage(t, h, "postgres:17-alpine", files, `CMD ["/start"]`, "VOLUME /var/lib/postgresql/data")
}

// buildRedis builds the image redis:7-alpine from this machine's Redis.
func buildRedis(t *testing.T, h *lab.Host) {
	t.Helper()

	files := programFiles(t, "/usr/bin/redis-server")
	files["/opt/redis-server"] = files["/usr/sbin/redis-server"]
	files["/usr/sbin/redis-server"] = redisStart

	commitImage(t, h, "redis:7-alpine", files, "VOLUME /data")
}

// A customer places orders continuously, through one proxy after another.
type customer struct {
	stop func()

	mu       sync.Mutex
	proxies  []*lab.Host
	accepted []acceptedOrder
	failures []error
}

type acceptedOrder struct{ id, reply string }

func newCustomer(t *testing.T, h, proxy *lab.Host) *customer {
	c := &customer{proxies: []*lab.Host{proxy}}
	ctx, cancel := context.WithCancel(t.Context())

	var running sync.WaitGroup
	running.Go(func() {
		pace := time.Tick(200 * time.Millisecond)
		for id := 1000; ctx.Err() == nil; id++ {
			c.order(t.Context(), h, id)
			<-pace
		}
	})

	c.stop = func() {
		cancel()
		running.Wait()
	}
	t.Cleanup(c.stop)

	return c
}

func (c *customer) order(ctx context.Context, from *lab.Host, id int) {
	c.mu.Lock()
	proxy := c.proxies[id%len(c.proxies)]
	c.mu.Unlock()

	reply, err := from.Exec(ctx, "curl", "-fsS", "--max-time", "30", "-d", strconv.Itoa(id), "http://"+proxy.Name+":8080/order")

	c.mu.Lock()
	defer c.mu.Unlock()

	if strings.HasPrefix(reply, "Accepted") {
		c.accepted = append(c.accepted, acceptedOrder{strconv.Itoa(id), strings.TrimSpace(reply)})
	} else {
		c.failures = append(c.failures, fmt.Errorf("order %d: %q, %v", id, reply, err))
	}
}

func (c *customer) use(proxies ...*lab.Host) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.proxies = proxies
}

// results returns the outcomes of all orders so far.
func (c *customer) results() ([]acceptedOrder, []error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	return slices.Clone(c.accepted), slices.Clone(c.failures)
}

// awaitOrders waits until 15 consecutive new orders have been accepted, and returns them.
func (c *customer) awaitOrders(t *testing.T) (orders []acceptedOrder) {
	t.Helper()

	before, failedBefore := c.results()

	eventually(t, 30*time.Second, func() error {
		now, failed := c.results()
		if len(failed) > len(failedBefore) {
			before, failedBefore = now, failed
		}

		if orders = now[len(before):]; len(orders) < 15 {
			return fmt.Errorf("%d orders were accepted after %v", len(orders), failed[max(0, len(failed)-1):])
		}

		return nil
	})

	return orders
}
