package diagnosis

import (
	"errors"
	"fmt"
	"net"
	"strings"
	"syscall"

	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/environment"
)

// NotReady converts the reason why there is no instance into a problem.
func NotReady(reason error) problem.Problem {
	if p, ok := errors.AsType[problem.Problem](reason); ok {
		return p
	}
	if errors.Is(reason, syscall.ENOSPC) || errors.Is(reason, syscall.EDQUOT) {
		return problem.New(problem.DiskFull, problem.Facts{})
	}
	if errors.Is(reason, syscall.EROFS) {
		return problem.New(problem.DiskReadOnly, problem.Facts{})
	}

	if op, ok := errors.AsType[*net.OpError](reason); ok && op.Addr != nil && errors.Is(op, syscall.EADDRINUSE) {
		if _, port, err := net.SplitHostPort(op.Addr.String()); err == nil {
			return problem.New(problem.PortTaken, problem.Facts{Port: fmt.Sprintf("%s/%s", port, op.Addr.Network()), Seen: "another program"})
		}
	}

	return problem.New(problem.NotReady, problem.Facts{Seen: oneLine(reason)})
}

// LeftCluster describes a host after isthmus leave. It joins again when the plugin restarts.
func LeftCluster() problem.Problem {
	how := "restart `isthmus serve`"
	if environment.IsSystemdService() {
		how = "run `systemctl restart isthmus`"
	} else if environment.IsManaged() {
		how = "run `docker plugin disable isthmus; docker plugin enable --timeout 0 isthmus`"
	}

	return problem.New(problem.LeftCluster, problem.Facts{Words: problem.Words{"restart": how}})
}

// SettingsProblem returns the problem for invalid settings. The remedy depends on how the plugin is installed.
func SettingsProblem(why error) problem.Problem {
	where := "with `docker plugin disable -f isthmus; docker plugin set isthmus NAME=value`"
	start := "docker plugin enable --timeout 0 isthmus"
	if environment.IsSystemdService() {
		where = "in /etc/isthmus/isthmus.conf"
		start = "systemctl restart isthmus"
	}

	return problem.New(problem.SettingsRefused, problem.Facts{Seen: oneLine(why), Words: problem.Words{"where": where, "start": problem.Shell(start)}})
}

func oneLine(err error) string { return strings.ReplaceAll(err.Error(), "\n", "; ") }
