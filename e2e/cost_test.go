//go:build e2e

package e2e

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// maxRSS is the limit for the plugin's anonymous resident memory, in kB. It excludes the executable, because the kernel
// and the file system decide how much of it is mapped.
const maxRSS = 56 << 10

// TestMemory calls the plugin as an engine would to create 100 networks and 1,000 endpoints with real interfaces, and
// checks its resident memory.
func TestMemory(t *testing.T) {
	const networks, endpoints = 100, 10
	l := lab.New(t, lab.Config{Hosts: 1})
	h := l.Host(1)
	binary, err := os.ReadFile(filepath.Join(pluginDir(t), "rootfs", "isthmus"))
	if err != nil {
		t.Fatal(err)
	}
	if err := h.WriteFile("/usr/local/bin/isthmus", string(binary), 0o755); err != nil {
		t.Fatal(err)
	}
	serve := h.Command(context.WithoutCancel(t.Context()), "isthmus", "serve")
	if err := serve.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { serve.Process.Kill(); serve.Wait() })
	p := pluginClient(h.Path("/run/docker/plugins/isthmus.sock"))
	eventually(t, 20*time.Second, func() error {
		out, err := isthmus(t.Context(), h, "members")
		if err == nil && !strings.Contains(out, "host1") {
			err = fmt.Errorf("no cluster yet: %s", out)
		}
		return err
	})

	var wait sync.WaitGroup
	slots := make(chan struct{}, 8)
	for n := range networks {
		wait.Go(func() {
			slots <- struct{}{}
			defer func() { <-slots }()
			if err := p.network(t.Context(), n, endpoints); err != nil {
				t.Error(err)
			}
		})
	}
	wait.Wait()
	if t.Failed() {
		t.FailNow()
	}
	out := lab.Must(t)(h.Exec(t.Context(), "sh", "-c", "ip -o link | grep -c 'is-e'"))
	if got := strings.TrimSpace(out); got != fmt.Sprint(networks*endpoints) {
		t.Errorf("%s interfaces made, want %d", got, networks*endpoints)
	}
	// The garbage from the calls remains resident until the next collection.
	eventually(t, 20*time.Second, func() error {
		status := lab.Must(t)(h.Exec(t.Context(), "sh", "-c", "cat /proc/$(pidof isthmus)/status"))
		var kb int
		_, rest, _ := strings.Cut(status, "RssAnon:")
		fmt.Sscan(rest, &kb)
		if kb == 0 || kb > maxRSS {
			return fmt.Errorf("resident memory is %d kB, want at most %d", kb, maxRSS)
		}
		t.Logf("resident: %d kB with %d networks and %d endpoints", kb, networks, networks*endpoints)
		return nil
	})
}

// client is a client for Docker's plugin protocol.
type client struct{ http.Client }

func pluginClient(socket string) *client {
	return &client{http.Client{Transport: &http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", socket)
	}}}}
}

func (c *client) call(ctx context.Context, method string, request, response any) error {
	body, err := json.Marshal(request)
	if err != nil {
		return err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://plugin/"+method, bytes.NewReader(body))
	if err != nil {
		return err
	}
	res, err := c.Do(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	answer, err := io.ReadAll(res.Body)
	if err != nil {
		return err
	}
	if res.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s: %s", method, res.Status, answer)
	}
	return json.Unmarshal(answer, response)
}

// network creates a network and joins endpoints to it.
func (c *client) network(ctx context.Context, n, endpoints int) error {
	type m map[string]any
	var pool struct{ PoolID, Pool string }
	if err := c.call(ctx, "IpamDriver.RequestPool", m{"AddressSpace": "isthmus", "Pool": fmt.Sprintf("10.100.%d.0/24", n)}, &pool); err != nil {
		return err
	}
	var gateway, address struct{ Address string }
	if err := c.call(ctx, "IpamDriver.RequestAddress", m{"PoolID": pool.PoolID,
		"Options": m{"RequestAddressType": "com.docker.network.gateway"}}, &gateway); err != nil {
		return err
	}
	id := fmt.Sprintf("%064x", n+1)
	var none struct{}
	if err := c.call(ctx, "NetworkDriver.CreateNetwork", m{"NetworkID": id, "Options": m{}, "IPv6Data": []any{},
		"IPv4Data": []m{{"AddressSpace": "isthmus", "Pool": pool.Pool, "Gateway": gateway.Address}}}, &none); err != nil {
		return err
	}
	for e := range endpoints {
		if err := c.call(ctx, "IpamDriver.RequestAddress", m{"PoolID": pool.PoolID}, &address); err != nil {
			return err
		}
		endpoint := fmt.Sprintf("%08x%056x", n*endpoints+e+1, 0)
		if err := c.call(ctx, "NetworkDriver.CreateEndpoint", m{"NetworkID": id, "EndpointID": endpoint, "Options": m{},
			"Interface": m{"Address": address.Address}}, &none); err != nil {
			return err
		}
		if err := c.call(ctx, "NetworkDriver.Join", m{"NetworkID": id, "EndpointID": endpoint, "Options": m{},
			"SandboxKey": "/var/run/docker/netns/" + endpoint[:12]}, &none); err != nil {
			return err
		}
	}
	return nil
}

// TestIdle checks how much an idle host sends, including all headers, and logs its CPU usage. The cluster has three
// hosts, each with five networks and twenty containers. With ISTHMUS_SOAK, the measurement starts after ten minutes.
func TestIdle(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 3})
	for n := range 5 {
		name := fmt.Sprint("net", n)
		s.createNetwork(t, name, []string{"--subnet", fmt.Sprintf("10.64.%d.0/24", n)})
		for _, h := range s.Hosts() {
			runIdle(t, h, name, name, 4)
		}
	}
	read := func() (all [][3]float64) {
		const counters = `cd /proc/$(pidof isthmus); awk '{ print $14 + $15 }' stat; cat task/*/schedstat | awk '{ runs += $3 } END { print runs }'
			cat /sys/class/net/eth0/statistics/tx_bytes`
		for _, h := range s.Hosts() {
			var c [3]float64
			if _, err := fmt.Sscan(lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", counters)), &c[0], &c[1], &c[2]); err != nil {
				t.Fatal(err)
			}
			all = append(all, c)
		}
		return all
	}
	time.Sleep(shortOrLong(time.Minute, 10*time.Minute)) // the test needs an idle period
	seconds := shortOrLong(60.0, 300)
	before := read()
	time.Sleep(time.Duration(seconds) * time.Second)
	var rates []float64
	for i, after := range read() {
		name, sent := s.Hosts()[i].Name, (after[2]-before[i][2])/1e3/seconds
		t.Logf("%s: %.2f %% of a CPU, %.0f wake-ups/s, %.2f kB/s", name, (after[0]-before[i][0])/seconds, (after[1]-before[i][1])/seconds, sent)
		rates = append(rates, sent)
	}
	slices.Sort(rates)
	if most := shortOrLong(6.5, 3.5); rates[1] > most || rates[2] > most+1 {
		t.Errorf("followers may send %g kB/s, and the leader 1 kB/s more", most)
	}
}
