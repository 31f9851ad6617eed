package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"os"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// The size of the network in which changes of labels are measured. The reader has a further host.
const (
	labeledContainers = 1000
	labeledHosts      = 5
)

// labelChanges measures how fast a reader of labels learns that one of many containers has changed.
func labelChanges(ctx context.Context, o options) (err error) {
	l, down, err := up(ctx, labeledHosts+1)
	if err != nil {
		return err
	}
	defer down(&err)

	ref, err := l.PushPlugin(ctx, o.plugin)
	if err != nil {
		return err
	}
	if err := install(ctx, l.Hosts(), ref); err != nil {
		return err
	}

	for _, h := range l.Hosts() {
		if err := createWith(ctx, h, "app", "10.61.0.0/16", "labels.reader=traefik gateway=none"); err != nil {
			return err
		}
	}

	if err := startLabeled(ctx, l.Hosts()[:labeledHosts]); err != nil {
		return err
	}

	ns, err := startClient(ctx, l.Host(labeledHosts+1), "--name", "reader")
	if err != nil {
		return err
	}
	defer ns.Close()

	return timeLabelChanges(ctx, o, l.Host(1), newLabelReader(ns))
}

// startLabeled starts the same containers on each host, so that each service has one replica per host.
func startLabeled(ctx context.Context, hosts []*lab.Host) error {
	progress(fmt.Sprintf("starting %d containers", labeledContainers))

	for n := range labeledContainers / len(hosts) {
		name := fmt.Sprint("web", n)

		var starts errgroup.Group
		for _, h := range hosts {
			starts.Go(func() error {
				_, err := h.Docker(ctx, "run", "-d", "--name", name, "--network", "app", "--expose", "80", "-l", "traefik.enable=true",
					"-l", fmt.Sprintf("traefik.http.routers.%s.rule=Host(`%[1]s.example.com`)", name),
					"-l", fmt.Sprintf("traefik.http.routers.%s.tls.certresolver=acme", name),
					"-l", fmt.Sprintf("traefik.http.services.%s.loadbalancer.server.port=80", name),
					lab.Image, "sleep", "100000")

				return err
			})
		}

		if err := starts.Wait(); err != nil {
			return err
		}
	}

	return nil
}

// timeLabelChanges pauses and resumes one container, which removes it from the list and adds it again.
func timeLabelChanges(ctx context.Context, o options, h *lab.Host, reader labelReader) error {
	if err := sleep(ctx, 10*time.Second); err != nil { // The plugins finish the starts.
		return err
	}

	stream, err := reader.Get(labelURL + "/events")
	if err != nil {
		return err
	}
	defer stream.Body.Close()

	events := json.NewDecoder(stream.Body)
	if err := events.Decode(new(any)); err != nil { // Each subscription starts with an event.
		return err
	}

	var toEvent, toList, toInspections []float64

	for round := range o.rounds {
		if err := sleep(ctx, 3*time.Second); err != nil {
			return err
		}

		start := time.Now()
		if _, err := h.Docker(ctx, []string{"pause", "unpause"}[round%2], "web0"); err != nil {
			return err
		}
		if err := events.Decode(new(any)); err != nil {
			return err
		}
		toEvent = append(toEvent, time.Since(start).Seconds())

		var listed []struct{ ID string }
		if err := reader.decode("/containers/json", &listed); err != nil {
			return err
		}
		if want := labeledContainers + round%2; len(listed) != want { // The reader lists itself.
			return fmt.Errorf("the reader lists %d containers, want %d", len(listed), want)
		}
		toList = append(toList, time.Since(start).Seconds())

		for _, c := range listed {
			if err := reader.decode("/containers/"+c.ID+"/json", new(any)); err != nil {
				return err
			}
		}
		toInspections = append(toInspections, time.Since(start).Seconds())
	}

	for i, seconds := range [][]float64{toEvent, toList, toInspections} {
		step := []string{"the event", "the list", "all inspections"}[i]
		fmt.Printf("The reader has %s after %s s, and at most %.2f s.\n", step, spread(seconds, "%.2f"), slices.Max(seconds))
	}

	return nil
}

const labelURL = "http://127.0.0.12:7954"

// labelReader is an HTTP client in the network namespace of a reader.
type labelReader struct{ *http.Client }

func newLabelReader(ns *os.File) labelReader {
	dial := func(ctx context.Context, network, address string) (conn net.Conn, err error) {
		err = sandbox.Enter(int(ns.Fd()), func() (err error) {
			conn, err = new(net.Dialer).DialContext(ctx, network, address)
			return err
		})

		return conn, err
	}

	return labelReader{&http.Client{Timeout: 10 * time.Minute, Transport: &http.Transport{DialContext: dial}}}
}

func (r labelReader) decode(path string, into any) error {
	res, err := r.Get(labelURL + path)
	if err != nil {
		return err
	}
	defer res.Body.Close()

	if res.StatusCode != http.StatusOK {
		return fmt.Errorf("get %s: %s", path, res.Status)
	}

	return json.NewDecoder(res.Body).Decode(into)
}
