package environment

import (
	"strings"
	"sync"

	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/health"
	"github.com/isthmus-net/isthmus/plugin/disk"
)

// SystemFileProblems warns if Docker will be unable to mount the host's system files into this managed plugin.
func SystemFileProblems() []problem.Problem {
	if !IsManaged() || !disk.Exists("/host/etc/passwd") { // The user may have set etc.source to another directory.
		return nil
	}
	return managedHostView().Warnings()
}

// managedHostView describes what this managed plugin sees of its host. By default, the mount for the Docker socket
// shows the host's /run, without the mounts below it.
var managedHostView = sync.OnceValue(func() health.HostView {
	view := health.HostView{Root: "/host", OnlyEtc: true}

	source, err := hostPathOf(config.DockerSocketMount)
	if err != nil || source != "/run" {
		return view
	}
	mounts, err := readMounts(hostMountinfo)
	if err != nil {
		return view
	}

	view.Run = config.DockerSocketMount
	for _, m := range mounts {
		if strings.HasPrefix(m.Mountpoint, "/run/") {
			view.RunMounts = append(view.RunMounts, m.Mountpoint)
		}
	}
	return view
})
