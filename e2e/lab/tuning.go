package lab

import (
	"fmt"
	"strings"
)

// untunedVariable is the environment variable that keeps [New] from setting Config.Tuned.
const untunedVariable = "ISTHMUS_LAB_UNTUNED"

// dockerEnv returns the additional environment of Docker's programs. dockerd passes it on to containerd, the shims and
// runc. Plugins and containers do not inherit it, because their environment comes from their configuration.
func (h *Host) dockerEnv() []string {
	if !h.lab.config.Tuned {
		return nil
	}

	return []string{"GOGC=800", "GOMAXPROCS=1"}
}

// tuneServices gives dockerEnv to the services of a host with systemd. The drop-in files are outside of /etc, where tests
// follow the manual and manage their own.
func (h *Host) tuneServices() error {
	env := h.dockerEnv()
	if len(env) == 0 {
		return nil
	}

	dropIn := fmt.Sprintf("[Service]\nEnvironment=%s\n", strings.Join(env, " "))

	for _, service := range []string{"docker", "containerd"} {
		file := "/usr/local/lib/systemd/system/" + service + ".service.d/lab-tuning.conf"
		if err := h.WriteFile(file, dropIn, 0o644); err != nil {
			return err
		}
	}

	return nil
}
