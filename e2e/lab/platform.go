package lab

import (
	"context"
	"slices"
)

// Platform selects the mount propagation of the hosts, and how they start dockerd. By default, all mounts are shared, as
// with systemd.
type Platform string

// The platforms that a lab can simulate.
const (
	// Private has private mounts, as Alpine does.
	Private Platform = "private"
	// RAMDisk has private mounts, and starts containers without pivot_root, as Unraid does.
	RAMDisk Platform = "ramdisk"
	// Snap has the slave mount namespace, the /etc and the directories of Ubuntu's Docker snap, but not its AppArmor profile.
	Snap Platform = "snap"
)

// SnapNamespace is a file with the PID of the process that keeps the mount namespace of the platform Snap across restarts of
// the engine. Without that file, the next engine gets a new namespace, as it can after a refresh of the snap.
const SnapNamespace = "/run/snap-namespace.pid"

// SnapConfig is the configuration file of dockerd on the platform Snap.
const SnapConfig = "/var/snap/docker/current/config/daemon.json"

// snapLayout does what snapd does for the snap's layouts in /etc. It replaces that directory with a tmpfs, and binds the
// current entries into it. A file that the host adds to /etc later is therefore invisible.
const snapLayout = `
	original=/run/snap.docker/etc
	mkdir -p $original
	mount --rbind /etc $original
	mount -t tmpfs -o mode=755 tmpfs /etc

	for entry in $original/*; do
		copy=/etc/${entry##*/}
		if [ -L "$entry" ]; then
			cp -P "$entry" "$copy"
		elif [ -d "$entry" ]; then
			mkdir "$copy" && mount -n --rbind "$entry" "$copy"
		else
			: >"$copy" && mount -n --bind "$entry" "$copy"
		fi
	done

	umount -l $original
	mount --bind /var/snap/docker/current/etc/docker /etc/docker`

// platformProfiles contains the script that runs at each boot, and the script that becomes the engine.
var platformProfiles = map[Platform]struct{ boot, engine string }{
	"":      {engine: "exec dockerd"},
	Private: {boot: "mount --make-rprivate /", engine: "exec dockerd"},
	RAMDisk: {boot: "mount --make-rprivate /", engine: "DOCKER_RAMDISK=true exec dockerd"},
	Snap: {
		boot: `
			mkdir -p /run/snap.docker /var/snap/docker/common/var-lib-docker /var/snap/docker/current/config /var/snap/docker/current/etc/docker
			[ -e ` + SnapConfig + ` ] || mv /etc/docker/daemon.json ` + SnapConfig + `
			mount --bind /var/lib/docker /var/snap/docker/common/var-lib-docker
			umount /var/lib/docker`,
		engine: `
			[ -e ` + SnapNamespace + ` ] || unshare --mount --propagation slave sh -ec '` + snapLayout + `
				sleep infinity & echo $! >` + SnapNamespace + `'
			exec nsenter --mount --target "$(cat ` + SnapNamespace + `)" dockerd --config-file=` + SnapConfig + ` \
				--exec-root=/run/snap.docker --data-root=/var/snap/docker/common/var-lib-docker`,
	},
}

// preparePlatform changes the mounts of a host whose engine has not started yet.
func (h *Host) preparePlatform(ctx context.Context) error {
	script := platformProfiles[h.lab.config.Platform].boot
	if script == "" {
		return nil
	}

	_, err := h.Exec(ctx, "sh", "-ec", script)

	return err
}

// startDockerd starts the engine of a host without systemd, and returns its PID.
func (h *Host) startDockerd(ctx context.Context) (int, error) {
	script := platformProfiles[h.lab.config.Platform].engine
	command := slices.Concat([]string{"env"}, h.dockerEnv(), []string{"sh", "-ec", script})

	return h.start(ctx, engineLog, command...)
}
