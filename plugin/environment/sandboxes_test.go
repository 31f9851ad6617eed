package environment

import (
	"cmp"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/sandbox"
)

func TestSandboxProblems(t *testing.T) {
	table := func(entry string) []mount {
		return parseMounts(t, "1 0 8:1 / / rw - ext4 shared:9 rw\n"+entry+" - tmpfs tmpfs rw\n")
	}

	const (
		run     = "2 1 0:20 / /run rw"
		snapRun = "3 1 0:20 / /run rw master:5"
		own     = "4 1 0:20 /docker /var/run/docker rw"
		ownSnap = "4 1 0:20 /snap.docker /var/run/docker rw"
		restart = "docker plugin disable -f isthmus; docker plugin enable"
		move    = "docker plugin disable -f isthmus; docker plugin set isthmus sandboxes.source=/run/snap.docker;"
	)

	for name, c := range map[string]struct{ host, engine, own, execRoot, want string }{
		"systemd":           {host: run + " shared:5", own: own + " shared:8 master:5"},
		"separate /var/run": {host: "2 1 0:20 / /var/run rw shared:5", own: own + " master:5"},
		"private":           {host: run, own: own, want: "mount --make-shared /run; " + restart},
		"shared too late":   {host: run + " shared:5", own: own, want: restart},
		"exec-root":         {host: run + " shared:5", own: own + " master:5", execRoot: "/run/snap.docker", want: move},
		"root file system": {
			host: "2 1 0:20 / /tmp rw", own: "4 1 8:1 /run/docker /var/run/docker rw",
			want: "mkdir -p /run/docker/netns && mount --rbind /run/docker/netns /run/docker/netns && mount --make-shared /run/docker/netns; " + restart,
		},
		"snap": {
			host: run + " shared:5", engine: snapRun, own: own + " master:5", execRoot: "/run/snap.docker",
			want: "nsenter -t 7 -m mount --make-shared /run; " + move,
		},
		"snap after a reboot": {
			host: run + " shared:5", engine: snapRun, own: ownSnap + " master:5", execRoot: "/run/snap.docker",
			want: "nsenter -t 7 -m mount --make-shared /run; " + restart,
		},
		"snap after the remedy": {host: run + " shared:5", engine: snapRun + " shared:6", own: ownSnap + " master:6", execRoot: "/run/snap.docker"},
	} {
		tables := mountTables{own: table(c.own), host: table(c.host), engine: table(cmp.Or(c.engine, c.host))}

		got := "none"
		for _, p := range tables.sandboxProblems(sandbox.Engine{PID: "7", ExecRoot: cmp.Or(c.execRoot, "/var/run/docker")}) {
			got = p.Run
		}

		if !strings.HasPrefix(got, cmp.Or(c.want, "none")) {
			t.Errorf("%s: got the remedy %q, want %q", name, got, c.want)
		}
	}
}
