package container

import (
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/vip"
)

const (
	containerID = "0123456789ab0000000000000000000000000000000000000000000000000000"
	taskID      = "k3lh0nb0y5k9x1l2c7w4a8d6e"
)

type labels = map[string]string

// The labels of images. Docker merges them into the labels of each container.
var (
	built     = labels{cluster.ComposeProject: "shop", ComposeService: "web"}
	committed = serviceLabels("False", "sha256:earlier")
	fromRun   = serviceLabels("True", "sha256:earlier")
	fromHook  = labels{cluster.ComposeProject: "shop", ComposeService: "web", composeHookStage: "pre_start"}
	fromTask  = labels{swarmService: "shop_web", swarmTaskID: "earlier"}
)

func serviceLabels(oneOff, image string) labels {
	return labels{cluster.ComposeProject: "shop", ComposeService: "web", ComposeHash: "1", composeIsOneOff: oneOff, composeImage: image}
}

// A step changes what the host knows.
type step func(*Facts)

func created(name string, own labels, aliases ...string) step {
	return func(f *Facts) {
		f.Report = &Report{
			Container:      containerID,
			Name:           name,
			Names:          Distinct(append([]string{name, cluster.ShortID(containerID)}, aliases...)),
			Aliases:        aliases,
			Labels:         own,
			ImageLabels:    labels{},
			NetworkLabels:  labels{cluster.ComposeProject: "shop"},
			NetworkOptions: labels{"vip.Web": "10.0.0.9"},
		}
	}
}

func image(inherited labels) step {
	return func(f *Facts) {
		merged := maps.Clone(inherited)
		maps.Copy(merged, f.Report.Labels)

		f.Report.Labels = merged
		f.Report.ImageLabels = inherited
	}
}

func health(status string) step { return func(f *Facts) { f.Report.Health = status } }

func signaled(stopSignal string, sent int) step {
	return func(f *Facts) {
		f.Report.StopSignal = stopSignal
		f.Now = time.Unix(1e9, 0)
		f.Report.Signals = map[int]time.Time{sent: f.Now}
	}
}

func stopTimeout(seconds int) step { return func(f *Facts) { f.Report.StopTimeout = &seconds } }

func after(d time.Duration) step { return func(f *Facts) { f.Now = f.Now.Add(d) } }

// TestDecision lists the ways in which containers start and stop. Each row states what the name web means for the container.
func TestDecision(t *testing.T) {
	var (
		run         = created("web", nil)
		copied      = created("copy", nil)
		up          = created("shop-web-1", serviceLabels("False", "sha256:now"), "shop-web-1", "web")
		reconnected = created("shop-web-1", serviceLabels("False", "sha256:now"))
		oldEngine   = created("shop-web-1", serviceLabels("False", "sha256:now"), cluster.ShortID(containerID), "hostname")
		optedOut    = created("shop-web-1", serviceLabels("False", "sha256:now"), "shop-web-1", cluster.ShortID(containerID))
		oneOff      = created("web.debug", serviceLabels("True", "sha256:now"), "web.debug")
		withAliases = created("debug", serviceLabels("True", "sha256:now"), "debug", "web")
		hook        = created("random", fromHook, "shop-web-0", "web")
		olderHook   = created("random", built, "shop-web-0", "web")
		stackTask   = created("shop_web.1."+taskID, labels{swarmService: "shop_web", swarmStack: "shop", swarmTaskID: taskID})
		task        = created("shop_web.1."+taskID, labels{swarmService: "shop_web", swarmTaskID: taskID})

		requested      = func(f *Facts) { f.RequestedName = "web" }
		masked         = func(f *Facts) { f.SocketMasked = true }
		unreported     = func(f *Facts) { f.Report = nil }
		paused         = func(f *Facts) { f.Report.Paused = true }
		signaledAgain  = func(f *Facts) { f.Report.Signals[15] = f.Now }
		volumes        = func(f *Facts) { f.Report.VolumesFrom = []string{containerID} }
		imageGone      = func(f *Facts) { f.Report.ImageLabels = nil }
		foreignNetwork = func(f *Facts) { f.Report.NetworkLabels = labels{cluster.ComposeProject: "blog"} }
		noAddress      = func(f *Facts) { f.Report.NetworkOptions = nil }
		reader         = func(f *Facts) { f.Report.NetworkOptions = labels{"labels.web": "traefik"} }
		managerAnswers = func(f *Facts) { f.TaskAliases, f.ManagerHasAnswered = []string{"Web"}, true }
	)

	const (
		nothing    = ""
		onlyPolicy = "policy"
		ready      = "policy tasks dns ready"
		draining   = "policy tasks dns draining"
		unready    = "policy tasks dns unready"
		readyTask  = "policy tasks ready"
	)

	for _, c := range []struct {
		what  string
		steps []step
		want  string
	}{
		{"run: before the report, engine 28", nil, nothing},
		{"run: before the report, engine 29", []step{requested}, unready},
		{"run: without the socket", []step{requested, masked}, ready},
		{"run: no health check", []step{requested, run}, ready},
		{"run: before the first health check", []step{run, health("starting")}, unready},
		{"run: healthy", []step{run, health("healthy")}, ready},
		{"run: unhealthy", []step{run, health("unhealthy")}, unready},
		{"run: an unknown health status", []step{run, health("degraded")}, unready},
		{"run: paused", []step{run, paused}, unready},
		{"run: renamed", []step{requested, copied}, nothing},

		{"stop: the default signal", []step{run, signaled("", 15)}, draining},
		{"stop: the signal by name", []step{run, signaled("SIGQUIT", 3)}, draining},
		{"stop: the signal by short name", []step{run, signaled("quit", 3)}, draining},
		{"stop: the signal by number", []step{run, signaled("3", 3)}, draining},
		{"stop: the signal of systemd", []step{run, signaled("SIGRTMIN+3", 37)}, draining},
		{"stop: a signal relative to RTMAX", []step{run, signaled("RTMAX-1", 63)}, draining},
		{"stop: SIGTERM instead of the stop signal", []step{run, signaled("SIGQUIT", 15)}, draining},
		{"stop: the health check fails", []step{run, signaled("", 15), health("unhealthy")}, unready},
		{"stop -t 60", []step{run, health("healthy"), signaled("", 15), after(time.Minute)}, draining},
		{"stop -t 300", []step{run, signaled("", 15), after(5 * time.Minute)}, draining},
		{"stop: a long stop timeout", []step{run, stopTimeout(3600), signaled("", 15), after(time.Hour)}, draining},
		{"stop: no stop timeout", []step{run, stopTimeout(-1), signaled("", 15), after(1000 * time.Hour)}, draining},
		{"survivor: healthy", []step{run, health("healthy"), signaled("", 15), after(6 * time.Minute)}, ready},
		{"survivor: no health check", []step{run, signaled("", 15), after(6 * time.Minute)}, ready},
		{"survivor: unhealthy", []step{run, health("unhealthy"), signaled("", 15), after(time.Hour)}, unready},
		{"survivor: a long stop timeout", []step{run, stopTimeout(3600), signaled("", 15), after(2 * time.Hour)}, ready},
		{"survivor: stopped later", []step{run, signaled("QUIT", 3), after(time.Hour), signaledAgain}, draining},
		{"kill: the process cannot exit", []step{run, signaled("", 9), after(time.Hour)}, draining},
		{"kill", []step{run, signaled("", 9)}, draining},
		{"kill: reload", []step{run, signaled("", 1)}, ready},
		{"kill: thread dump", []step{run, signaled("", 3)}, ready},

		{"restart policy: exited, engine 28", []step{run, unreported}, nothing},
		{"restart policy: exited, engine 29", []step{requested, run, unreported}, unready},
		{"restart policy: running again", []step{requested, run, signaled("", 15), unreported, run}, ready},
		{"engine restart: booting", []step{requested, run, signaled("", 15), unreported}, unready},
		{"engine restart: the health check starts again", []step{requested, up, health("starting")}, unready},

		{"up", []step{up}, ready},
		{"up: volumes_from", []step{up, volumes}, ready},
		{"up: an image from a one-off container", []step{up, image(fromRun)}, ready},
		{"up: an image from a hook", []step{up, image(fromHook)}, ready},
		{"up: an image from a task", []step{up, image(fromTask)}, ready},
		{"up: use_service_name_alias is false", []step{optedOut}, nothing},
		{"edited or renamed network", []step{reconnected}, ready},
		{"edited network: the engine adds aliases", []step{oldEngine}, ready},
		{"edited network: a committed image", []step{reconnected, image(committed)}, ready},
		{"edited network: the image is gone", []step{reconnected, imageGone}, ready},
		{"edited network: a reader", []step{reconnected, reader}, ready},
		{"edited network: no service address", []step{reconnected, noAddress}, nothing},
		{"the network of another project", []step{reconnected, foreignNetwork}, nothing},

		{"compose run", []step{oneOff}, onlyPolicy},
		{"compose run: a committed image", []step{oneOff, image(fromRun)}, onlyPolicy},
		{"compose run: the image is gone", []step{oneOff, imageGone}, onlyPolicy},
		{"compose run --use-aliases", []step{withAliases}, ready},
		{"hook", []step{hook}, onlyPolicy},
		{"hook: a committed image", []step{hook, volumes, image(committed)}, onlyPolicy},
		{"hook: Compose 5.4", []step{olderHook, volumes, image(built)}, onlyPolicy},

		{"copy: a built image", []step{copied, image(built)}, nothing},
		{"copy: a committed image", []step{copied, image(committed)}, nothing},
		{"copy: the image is gone", []step{copied, image(committed), imageGone}, nothing},
		{"copy: an image from a one-off container", []step{copied, image(fromRun)}, nothing},
		{"copy: an image from a hook, with an alias", []step{created("copy", nil, "web"), image(fromHook)}, ready},
		{"copy: the label of a Swarm service", []step{copied, image(labels{swarmService: "web"})}, nothing},
		{"copy: an image from a task", []step{copied, image(labels{swarmService: "web", swarmTaskID: taskID})}, nothing},

		{"task of a stack", []step{stackTask}, readyTask},
		{"task: an image from a task", []step{stackTask, image(fromTask)}, readyTask},
		{"task: the image is gone", []step{stackTask, imageGone}, readyTask},
		{"task: stopping", []step{stackTask, signaled("", 15)}, "policy tasks draining"},
		{"task: before the manager answers", []step{task}, nothing},
		{"task: an alias", []step{task, managerAnswers}, readyTask},
		{"task: the image names a stack", []step{task, image(labels{swarmStack: "shop"})}, nothing},
	} {
		var f Facts
		for _, apply := range c.steps {
			apply(&f)
		}

		if got := meaningOfWeb(f); got != c.want {
			t.Errorf("%s: got %q, want %q", c.what, got, c.want)
		}

		if f.Report != nil && !f.Report.DependsOnLabels() {
			imageGone(&f)
			noAddress(&f)

			if got := meaningOfWeb(f); got != c.want {
				t.Errorf("%s: without the image and the network, got %q, want %q", c.what, got, c.want)
			}
		}
	}
}

func meaningOfWeb(f Facts) string {
	r, _ := Describe(cluster.Record{}, f)
	inPolicy := PolicyNames(r, []vip.Service{{Name: "web"}})

	var words []string
	addIf := func(names []string, name, word string) {
		if slices.Contains(names, name) {
			words = append(words, word)
		}
	}

	addIf(inPolicy, "web", "policy")
	addIf(inPolicy, "tasks.web", "tasks")
	addIf(DNSNames(r), "web", "dns")
	addIf(append(DNSNames(r), TaskNames(r)...), "web", ReadinessOf(r).String())

	return strings.Join(words, " ")
}

// The entry tasks.example.com must not match the container example.com.
func TestTasksNeedsService(t *testing.T) {
	r := cluster.Record{Names: "example.com"}

	if got := PolicyNames(r, []vip.Service{{Name: "web"}}); len(got) != 1 {
		t.Errorf("the names are %q", got)
	}
}

func TestReplicaLabel(t *testing.T) {
	for value, want := range map[string]bool{"true": true, " Yes\r": true, "1": true, "": true, "false": false, "ture": false} {
		if c := (Report{Labels: map[string]string{ReplicaLabel: value}}); c.IsReplica() != want {
			t.Errorf("%q: got %v", value, !want)
		}
	}

	task := Report{Labels: map[string]string{swarmTaskID: "t"}, ImageLabels: map[string]string{}}
	if !task.IsReplica() || new(Report).IsReplica() {
		t.Error("only a Swarm task is a replica without the label")
	}
}
