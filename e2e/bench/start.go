package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// starts measures container starts on one host while it watches the FDB of another host.
type starts struct {
	host       *lab.Host
	seen       chan fdbEvent
	run, entry []float64 // ms until docker run returned, and until the other host had the FDB entry
}

// An fdbEvent is a change to the forwarding database.
type fdbEvent struct {
	line string
	at   time.Time
}

// watchStarts prepares to measure starts on the first host. It watches the second host until ctx is canceled.
func watchStarts(ctx context.Context, hosts []*lab.Host) (*starts, error) {
	monitor := hosts[1].Command(ctx, "stdbuf", "-oL", "bridge", "monitor", "fdb")
	out, err := monitor.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := monitor.Start(); err != nil {
		return nil, err
	}
	s := &starts{host: hosts[0], seen: make(chan fdbEvent, 1024)}
	go func() {
		for scan := bufio.NewScanner(out); scan.Scan(); {
			s.seen <- fdbEvent{scan.Text(), time.Now()}
		}
	}()
	return s, nil
}

// measure starts one container.
func (s *starts) measure(ctx context.Context) error {
	name := fmt.Sprintf("start-%d", len(s.run))
	begin := time.Now()
	if _, err := s.host.Docker(ctx, "run", "-d", "--name", name, "--network", "attach-macvlan0", lab.Image, "box", "serve"); err != nil {
		return err
	}
	s.run = append(s.run, float64(time.Since(begin).Milliseconds()))
	mac, err := s.host.Docker(ctx, "inspect", "-f", "{{(index .NetworkSettings.Networks \"attach-macvlan0\").MacAddress}}", name)
	if err != nil {
		return err
	}
	for deadline := time.After(10 * time.Second); ; {
		select {
		case got := <-s.seen:
			if strings.HasPrefix(got.line, strings.TrimSpace(mac)) {
				s.entry = append(s.entry, float64(got.at.Sub(begin).Milliseconds()))
				return nil
			}
		case <-deadline:
			return fmt.Errorf("measure starts: the other host never got a forwarding entry for %s on %s", name, s.host.Name)
		}
	}
}

// startsOf measures how long a container takes to start on host 1, and how long until host 2 has its forwarding entry.
func startsOf(ctx context.Context, hosts []*lab.Host, rounds int) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	s, err := watchStarts(ctx, hosts)
	if err != nil {
		return err
	}
	for range rounds {
		if err := s.measure(ctx); err != nil {
			return err
		}
	}
	fmt.Printf("container start on host 1: docker run returns after %.0f ms, and host 2 has the forwarding entry after %.0f ms (medians of %d)\n",
		median(s.run), median(s.entry), rounds)
	return nil
}

// A pluginClient calls the plugin of a host as its engine would.
type pluginClient struct {
	host     *lab.Host
	dir      *os.File // the socket's directory, kept open
	socket   string
	isLeader bool
	held     []map[string]any // allocated addresses
	client   http.Client
}

func newPluginClient(ctx context.Context, h *lab.Host) (*pluginClient, error) {
	id, err := h.Docker(ctx, "plugin", "inspect", "-f", "{{.Id}}", driver)
	if err != nil {
		return nil, err
	}
	// The full path exceeds the length limit of a socket address.
	dir, err := os.Open(h.Path("/run/docker/plugins/" + strings.TrimSpace(id)))
	if err != nil {
		return nil, err
	}
	socket := fmt.Sprintf("/proc/self/fd/%d/isthmus.sock", dir.Fd())
	c := &pluginClient{host: h, dir: dir, socket: socket}
	c.client.Transport = &http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", socket)
	}}
	return c, nil
}

func (c *pluginClient) call(ctx context.Context, method string, request map[string]any) (map[string]any, error) {
	body, err := json.Marshal(request)
	if err != nil {
		return nil, err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://plugin/"+method, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	res, err := c.client.Do(req)
	if err != nil {
		return nil, err
	}
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	if err != nil {
		return nil, err
	}
	var answer map[string]any
	if err := json.Unmarshal(text, &answer); err != nil || res.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s on %s: %s: %s", method, c.host.Name, res.Status, text)
	}
	return answer, nil
}

// address requests any address from a pool and returns the duration of the request in milliseconds.
func (c *pluginClient) address(ctx context.Context, pool any) (float64, error) {
	begin := time.Now()
	answer, err := c.call(ctx, "IpamDriver.RequestAddress", map[string]any{"PoolID": pool})
	took := float64(time.Since(begin).Microseconds()) / 1000
	if err != nil {
		return 0, err
	}
	c.held = append(c.held, map[string]any{"PoolID": pool, "Address": strings.Split(fmt.Sprint(answer["Address"]), "/")[0]})
	return took, nil
}

// refills measures the latency of address requests on three voters. It compares requests that a leased block can serve
// with requests that must first lease a block, which commits an entry to the Raft log on the disks of three hosts. It
// sends the requests to the plugin's socket, as an engine would. A host has no block in a new pool, so each pool yields
// one sample and is then released.
func refills(ctx context.Context, samples int, plugin string) (err error) {
	l, down, err := up(ctx, 3)
	if err != nil {
		return err
	}
	defer down(&err)
	ref, err := l.PushPlugin(ctx, plugin)
	if err != nil {
		return err
	}
	var callers []*pluginClient
	for _, h := range l.Hosts() {
		if err := h.InstallPlugin(ctx, ref, "JOIN=host1,host2,host3", "CLUSTER_KEY=only for the benchmark"); err != nil {
			return err
		}
		c, err := newPluginClient(ctx, h)
		if err != nil {
			return err
		}
		defer c.dir.Close()
		callers = append(callers, c)
	}
	// The first pool bootstraps the cluster.
	if _, err := callers[0].call(ctx, "IpamDriver.RequestPool", map[string]any{"Pool": "10.255.0.0/24"}); err != nil {
		return err
	}
	for _, c := range callers {
		if err := c.awaitVoters(ctx, 3); err != nil {
			return err
		}
	}
	var leased, leader, follower []float64
	for i := range samples {
		subnet := fmt.Sprintf("10.%d.%d.0/24", i/256, i%256)
		for _, c := range callers {
			pool, err := c.call(ctx, "IpamDriver.RequestPool", map[string]any{"Pool": subnet})
			if err != nil {
				return err
			}
			took, err := c.address(ctx, pool["PoolID"])
			if err != nil {
				return err
			}
			if c.isLeader {
				leader = append(leader, took)
			} else {
				follower = append(follower, took)
			}
			if took, err = c.address(ctx, pool["PoolID"]); err != nil {
				return err
			}
			leased = append(leased, took)
		}
		for _, c := range callers {
			if err := c.forget(ctx, subnet); err != nil {
				return err
			}
		}
	}
	w := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "address request, three hosts\tp50 ms\tp99 ms\tmax ms\tsamples")
	for _, row := range []struct {
		name string
		took []float64
	}{{"from a leased block", leased}, {"with a new block, on the leader", leader}, {"with a new block, on a follower", follower}} {
		fmt.Fprintf(w, "%s\t%.1f\t%.1f\t%.1f\t%d\n", row.name, quantile(row.took, 0.5), quantile(row.took, 0.99), quantile(row.took, 1), len(row.took))
	}
	return w.Flush()
}

// forget permanently releases a pool and its addresses, and waits until the cluster has committed that, so that the
// next measurement is not delayed.
func (c *pluginClient) forget(ctx context.Context, subnet string) error {
	pool := c.held[0]["PoolID"]
	for _, a := range c.held {
		if _, err := c.call(ctx, "IpamDriver.ReleaseAddress", a); err != nil {
			return err
		}
	}
	c.held = nil
	if _, err := c.call(ctx, "IpamDriver.ReleasePool", map[string]any{"PoolID": pool}); err != nil {
		return err
	}
	if _, err := c.call(ctx, "isthmus/v1/networks/forget", map[string]any{"what": subnet}); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	for {
		var pools []struct {
			Pool  string
			Hosts []string
		}
		if err := c.get("ipam", &pools); err != nil {
			return err
		}
		held := false
		for _, p := range pools {
			if p.Pool == subnet && slices.Contains(p.Hosts, c.host.Name) {
				held = true
			}
		}
		if !held {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("wait until %s has released %s: %w", c.host.Name, subnet, ctx.Err())
		case <-time.After(20 * time.Millisecond):
		}
	}
}

// get queries the plugin's own API.
func (c *pluginClient) get(name string, into any) error {
	res, err := c.client.Get("http://plugin/isthmus/v1/" + name)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	return json.NewDecoder(res.Body).Decode(into)
}

// awaitVoters waits until the host's cluster has n healthy voters, and records whether the host is the leader.
func (c *pluginClient) awaitVoters(ctx context.Context, n int) error {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	for {
		var status struct {
			Name   string
			Ledger struct {
				Voters []struct {
					Name            string
					Leader, Healthy bool
				}
			}
		}
		if err := c.get("status", &status); err != nil {
			return err
		}
		voters, led := 0, false
		for _, v := range status.Ledger.Voters {
			if v.Healthy {
				voters++
			}
			led = led || v.Leader
			if v.Leader {
				c.isLeader = v.Name == status.Name
			}
		}
		if voters == n && led {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("wait for %d voters on %s: the voters are %+v", n, c.host.Name, status.Ledger.Voters)
		case <-time.After(time.Second):
		}
	}
}

func progress(step string) { fmt.Fprintln(os.Stderr, step) }

// measureDNS compares DNS lookups in containers with and without isthmus, for a container name and for a name that an
// external server answers.
func measureDNS(ctx context.Context, o options) (err error) {
	l, down, err := up(ctx, 1)
	if err != nil {
		return err
	}
	defer down(&err)
	ref, err := l.PushPlugin(ctx, o.plugin)
	if err != nil {
		return err
	}
	h := l.Host(1)
	if err := h.InstallPlugin(ctx, ref, "CLUSTER_KEY=only for the benchmark"); err != nil {
		return err
	}
	var server string
	for _, command := range []string{
		"network create local",
		"network create -d isthmus:latest --ipam-driver isthmus:latest --subnet 10.90.0.0/24 app",
		"run -d --name dns --network local " + lab.Image + " box dns",
		"inspect -f {{.NetworkSettings.Networks.local.IPAddress}} dns",
		"run -d --name near --network local " + lab.Image + " sleep 100000",
		"run -d --name web --network app " + lab.Image + " sleep 100000",
		"run -d --name docker --network local --dns SERVER " + lab.Image + " sleep 100000",
		"run -d --name isthmus --network app --dns SERVER " + lab.Image + " sleep 100000",
		"network connect local isthmus",
	} {
		out, err := h.Docker(ctx, strings.Fields(strings.Replace(command, "SERVER", server, 1))...)
		if err != nil {
			return err
		}
		if strings.HasPrefix(command, "inspect") {
			server = strings.TrimSpace(out)
		}
	}
	rows := []struct{ what, ours, docker string }{{"container name", "web", "near"}, {"external name", "example.com", "example.com"}}
	times, rates := make([][2][]float64, len(rows)), make([][2][]float64, len(rows))
	for round := range o.rounds {
		progress(fmt.Sprintf("round %d of %d", round+1, o.rounds))
		for i, r := range rows {
			for n := range 2 {
				n = (n + round) % 2
				who, name := [2]string{"isthmus", "docker"}[n], [2]string{r.ours, r.docker}[n]
				alone, err := measureLookups(ctx, h, who, name, 1, o.length)
				if err != nil {
					return err
				}
				many, err := measureLookups(ctx, h, who, name, 4*o.streams, o.length)
				if err != nil {
					return err
				}
				times[i][n], rates[i][n] = append(times[i][n], alone.P50Micros), append(rates[i][n], many.PerSecond)
			}
		}
	}
	fmt.Printf("| lookup | isthmus, µs | Docker's resolver, µs | latency ratio | throughput ratio |\n|---|---|---|---|---|\n")
	for i, r := range rows {
		fmt.Printf("| %s | %.0f | %.0f | %s | %s |\n", r.what, median(times[i][0]), median(times[i][1]),
			spread(ratios(times[i][0], times[i][1]), "%.2f"), spread(ratios(rates[i][0], rates[i][1]), "%.2f"))
	}
	return nil
}

type lookupStats struct{ PerSecond, P50Micros float64 }

// measureLookups measures lookups of a name in a container.
func measureLookups(ctx context.Context, h *lab.Host, container, name string, clients int, length time.Duration) (got lookupStats, err error) {
	out, err := h.Docker(ctx, "exec", container, "box", "ask", "--for", length.String(), "--clients", fmt.Sprint(clients), name)
	if err == nil {
		err = json.Unmarshal([]byte(out), &got)
	}
	if err != nil {
		return got, fmt.Errorf("resolve %s in %s: %w", name, container, err)
	}
	return got, nil
}
