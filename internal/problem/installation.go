package problem

// Problems with the installation of isthmus.
var (
	InstalledTwice = declare(Kind{
		Code: "installed-twice", Level: Fault,
		Cause:  "Several isthmus installations are competing for this host's ports and interfaces: {seen}.",
		Remedy: "Keep {keep}. Only if no network uses {subject}, stop it with {run}.",
		Run:    "{command}", On: Here,
		Harm: "That installation stops, and containers can no longer start on its networks.",
		More: "A host must have exactly [one installation](install.md).",
	})
	FileOutside = declare(Kind{
		Code: "file-outside", Level: Warning,
		Cause:  "The managed plugin cannot read {subject}: a symbolic link points to {seen}, which is outside /etc.",
		Remedy: "Move the file into /etc and restart the plugin, or clear the setting and use {mount}.source instead.",
		More:   "isthmus continues with [its stored copy](settings.md#secret-files) of the secret. If it has no copy, it rejects the setting.",
	})
)

// Problems with /etc/hosts and /etc/resolv.conf, which Docker mounts into a managed plugin.
var (
	SystemFileGone = declare(Kind{
		Code: "system-file-gone", Level: Fault,
		Cause:  "Docker cannot start with isthmus enabled: {subject}, which Docker mounts into the plugin, {seen}.",
		Remedy: "Restore the file, or continue with an empty file by running {run}. Then add {entries} to the file.",
		Run:    "{mend}{then}", On: Here,
		More: seeSystemFiles,
	})
	SystemFileAtRisk = declare(Kind{
		Code: "system-file-at-risk", Level: Warning,
		Cause:  "Docker will fail at its next start: {subject}, which Docker mounts into the isthmus plugin, {seen}.",
		Remedy: "Restore the file, or create it with {run} and add {entries} to it.",
		Run:    "{mend}", On: Here,
		More: seeSystemFiles,
	})
	ResolvedDisabled = declare(Kind{
		Code: "resolved-disabled", Level: Warning,
		Cause:  "Docker will fail to start with the isthmus plugin after a reboot: {subject} is a symbolic link to {seen}, but systemd-resolved is disabled.",
		Remedy: "Enable systemd-resolved again. Only if it should stay disabled, replace the link with a file that lists its last DNS servers by running {run}.",
		Run:    "install -b -m 644 /run/systemd/resolve/resolv.conf {subject}", On: Here,
		Harm: "The host no longer follows changes to the DNS servers of systemd-resolved.",
		More: seeSystemFiles,
	})
)

// Problems with the mount options of the directory from which Docker runs managed plugins.
var (
	PluginNoexec = declare(Kind{
		Code: "plugin-noexec", Level: Fault,
		Cause:  "Docker cannot start with isthmus enabled: {subject} is mounted noexec, so the plugin cannot run.",
		Remedy: "Use the package instead of the managed plugin. Only if programs may run from that one directory, run {run}.",
		Run:    "{mend}{then}", On: Here,
		Harm: allowsPlugins,
		More: seeNoexec,
	})
	PluginNoexecAtRisk = declare(Kind{
		Code: "plugin-noexec-at-risk", Level: Warning,
		Cause:  "Docker will fail at its next start: {subject} is mounted noexec, so the isthmus plugin cannot start again.",
		Remedy: "Use the package instead of the managed plugin. Only if programs may run from that one directory, run {run}.",
		Run:    "{mend}", On: Here,
		Harm: allowsPlugins,
		More: seeNoexec,
	})
)

const (
	allowsPlugins = "All managed plugins of Docker can run. The rest of the file system stays noexec."
	seeNoexec     = "See [Data directory mounted noexec](hardening.md#data-directory-mounted-noexec)."
)

// AllowExecCommand returns the shell command that permanently allows programs to run from Docker's plugin directory.
//
// An entry in /etc/fstab would not work, because Docker unmounts the directory whenever it stops. A failed mount does not
// fail the service. Older versions of mount ignore exec on a bind mount unless it has another option, such as nosuid.
func AllowExecCommand(dir string) Shell {
	const dropIns = "/etc/systemd/system/docker.service.d"

	mount := "mount -o rbind,exec,nosuid,nodev " + Quote(dir) + " " + Quote(dir)
	setting := `[Service]\nExec%s=-/bin/sh -c "mountpoint -q ` + Quote(dir) + " || " + mount + `"\n`
	save := "printf " + Quote(setting) + " StartPre StopPost >" + dropIns + "/plugins-exec.conf"

	return Shell("mkdir -p " + dropIns + " && " + save + " && systemctl daemon-reload && " + mount)
}

const seeSystemFiles = "See [Docker does not start](troubleshooting.md#docker-does-not-start)."

// CreateCommand returns the shell command that creates an empty file unless the file exists. It keeps a dangling
// symbolic link as a backup.
func CreateCommand(file string) Shell {
	return Shell("test -e " + Quote(file) + " || install -b -m 644 /dev/null " + Quote(file))
}
