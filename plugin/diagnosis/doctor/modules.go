package doctor

import (
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/plugin/disk"
)

// modules describes the kernel's modules from files alone. Asking the kernel for a feature would load its module, and some
// modules change the host: ipip and ip_gre add the interfaces tunl0 and gre0 to every network namespace.
type modules struct {
	root     string // directory that corresponds to the host's root directory
	builtIn  string // contents of modules.builtin
	loadable string // contents of modules.dep; empty if the modules of the running kernel are not visible
}

func readModules(root string) modules {
	m := modules{root: root}

	release := strings.TrimSpace(m.read("proc/sys/kernel/osrelease"))
	m.builtIn = m.read("lib/modules", release, "modules.builtin")
	m.loadable = m.read("lib/modules", release, "modules.dep")

	return m
}

func (m modules) read(path ...string) string {
	b, _ := os.ReadFile(filepath.Join(m.root, filepath.Join(path...)))
	return string(b)
}

// available reports whether the kernel has a module or can load it on demand. known is false if the files do not show it.
func (m modules) available(name string) (available, known bool) {
	switch {
	case m.loaded(name), listsModule(m.builtIn, name):
		return true, true
	case m.loadable == "":
		return false, false
	}

	return listsModule(m.loadable, name) && !m.blocked(name), true
}

// wouldLoad reports whether using a feature would make the kernel load its module.
func (m modules) wouldLoad(name string) bool {
	return !m.loaded(name) && listsModule(m.loadable, name) && !m.blocked(name)
}

func (m modules) loaded(name string) bool {
	return disk.Exists(filepath.Join(m.root, "sys/module", name))
}

// listsModule reports whether an index lists a module. The file name may end with the suffix of a compression format.
func listsModule(index, name string) bool { return strings.Contains(index, "/"+name+".ko") }

// blocked reports whether the host's configuration prevents loading a module on demand (see modprobe.d(5)).
func (m modules) blocked(name string) bool {
	if strings.TrimSpace(m.read("proc/sys/kernel/modules_disabled")) == "1" {
		return true
	}

	for option := range strings.FieldsSeq(m.read("proc/cmdline")) {
		key, list, _ := strings.Cut(option, "=")
		if (key == "module_blacklist" || key == "modprobe.blacklist") && slices.Contains(strings.Split(list, ","), name) {
			return true
		}
	}

	for _, dir := range []string{"etc", "run", "lib"} {
		files, _ := filepath.Glob(filepath.Join(m.root, dir, "modprobe.d", "*.conf"))
		for _, file := range files {
			if text, _ := os.ReadFile(file); blocksModule(string(text), name) {
				return true
			}
		}
	}

	return false
}

// blocksModule reports whether a configuration of modprobe blacklists a module, or replaces it with a command that does nothing.
func blocksModule(config, name string) bool {
	for line := range strings.Lines(config) {
		words := strings.Fields(line)
		if len(words) < 2 || words[1] != name {
			continue
		}

		program := filepath.Base(words[len(words)-1])
		doesNothing := len(words) == 3 && (program == "true" || program == "false")
		if words[0] == "blacklist" || (words[0] == "install" && doesNothing) {
			return true
		}
	}

	return false
}
