package problem

// Problems with the way isthmus is installed.
var (
	InstalledTwice = declare(Kind{
		Code: "installed-twice", Level: Fault,
		Cause:  "several installations of isthmus compete for the ports and interfaces of this host: {seen}",
		Remedy: "keep {keep}; only if no network uses {subject}, run {run}",
		Run:    "{command}", On: Here, Harm: "stops that installation, and no container can start on its networks",
		More: "A host needs exactly [one installation](install.md).",
	})
	FileOutside = declare(Kind{
		Code: "file-outside", Level: Warning,
		Cause:  "the managed plugin cannot read {subject}: a symbolic link leads to {seen}, outside /etc",
		Remedy: "move the file into /etc and restart the plugin, or clear the setting and use {mount}.source",
		More:   "isthmus continues with [its copy](settings.md#files-with-secrets) of the secret. Without a copy, it refuses the setting.",
	})
)
