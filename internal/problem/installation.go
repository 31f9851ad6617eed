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
