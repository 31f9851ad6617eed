package plugin

// giveSocket is the setting that gives the plugin the engine's socket, as most hosts have it.
const giveSocket = "docker.source=/var/run/docker.sock"

// setting says in a message how to give this plugin a setting: that depends on how it is run.
func setting(s string) string {
	if service() {
		return "write " + s + " into /etc/isthmus/isthmus.conf, and run `systemctl restart isthmus`"
	}
	return "run `docker plugin disable -f isthmus; docker plugin set isthmus " + s + "; docker plugin enable isthmus`"
}
