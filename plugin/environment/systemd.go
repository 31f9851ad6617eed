package environment

import (
	"errors"
	"net"
	"os"
)

// notifySocket is the environment variable that names the socket on which a systemd service of Type=notify reports its
// state. See sd_notify(3).
const notifySocket = "NOTIFY_SOCKET"

// IsSystemdService reports whether systemd has started this process.
func IsSystemdService() bool { return os.Getenv(notifySocket) != "" }

// NotifySystemd tells systemd that the plugin socket is open, so that Docker can start. It also sets the text that
// systemctl status shows.
func NotifySystemd(settingsErr error) error {
	if !IsSystemdService() {
		return nil
	}

	state := "READY=1\nSTATUS="
	if settingsErr != nil {
		state += settingsErr.Error()
	}

	c, err := net.Dial("unixgram", os.Getenv(notifySocket))
	if err != nil {
		return err
	}

	_, err = c.Write([]byte(state))

	return errors.Join(err, c.Close())
}

// SocketRemedy returns instructions for giving the plugin access to the Docker socket at its usual path. A managed
// plugin mounts the directory instead of the socket, because the engine does not start if the source of a mount is
// missing.
func SocketRemedy() string {
	if IsSystemdService() {
		return settingRemedy("docker.source=/var/run/docker.sock")
	}
	return settingRemedy("docker.source=/var/run")
}

// settingRemedy returns instructions for applying the setting s, which depend on how the plugin is installed.
func settingRemedy(s string) string {
	if IsSystemdService() {
		return "add " + s + " to /etc/isthmus/isthmus.conf and run `systemctl restart isthmus`"
	}
	return "run `docker plugin disable -f isthmus; docker plugin set isthmus " + s + "; docker plugin enable --timeout 0 isthmus`"
}
