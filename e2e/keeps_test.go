//go:build e2e

package e2e

import (
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// keepsSettings: the plugin asks the engine for the same mounts and rights, and has all settings of
// the release with their defaults.
func keepsSettings(t *testing.T, old, present string) {
	var lines [2][]string
	for i, dir := range []string{old, present} {
		b, err := os.ReadFile(filepath.Join(dir, "config.json"))
		if err != nil {
			t.Fatal(err)
		}
		var config struct {
			Interface, Linux, Network   any
			Entrypoint, PropagatedMount any
			Mounts                      []struct { // whose sources users are asked to consent to
				Name, Type, Destination string
				Options, Settable       []string
			}
			Env []struct {
				Name, Value string
				Settable    []string
			}
		}
		if err := json.Unmarshal(b, &config); err != nil {
			t.Fatal(err)
		}
		for _, setting := range config.Env {
			lines[i] = append(lines[i], fmt.Sprint(setting))
		}
		for _, mount := range config.Mounts {
			lines[i] = append(lines[i], fmt.Sprint(mount))
		}
		config.Env, config.Mounts = nil, nil
		lines[i] = append(lines[i], fmt.Sprint(config))
	}
	if err := lacks(lines[0], lines[1]); err != nil {
		t.Errorf("config.json: %v", err)
	}
}

// keepsCommands: the command line takes all commands and flags of the release.
func keepsCommands(t *testing.T, old, present string) {
	flag := regexp.MustCompile(`--[a-z][a-z0-9-]*`)
	values := map[string]string{"--keep": "48h"}
	help := func(dir, command string, flags ...string) string {
		args := append(append(strings.Fields(command), flags...), "--help")
		out, err := exec.CommandContext(t.Context(), filepath.Join(dir, "rootfs", "isthmus"), args...).CombinedOutput()
		if err != nil || !strings.HasPrefix(string(out), "Usage: isthmus "+command) {
			t.Errorf("isthmus %v of %s: %v: %s", args, dir, err, out)
		}
		return string(out)
	}
	commands := []string{"", "networks", "node", "doctor", "trace", "watch", "key"} // those that the first page does not list
	for _, found := range regexp.MustCompile(`(?m)^  ([a-z]+(?: [a-z]+)?)  `).FindAllStringSubmatch(help(old, ""), -1) {
		commands = append(commands, found[1])
	}
	if len(commands) < 20 {
		t.Errorf("isthmus --help lists only %v", commands)
	}
	for _, command := range commands {
		var flags []string
		for _, name := range flag.FindAllString(help(old, command), -1) {
			flags = append(flags, name+"="+cmp.Or(values[name], "true"))
		}
		help(present, command, flags...)
	}
}

// lacks names what the release had and the present commit has not, which may have more.
func lacks(want, have []string) error {
	missing := slices.DeleteFunc(slices.Clone(want), func(line string) bool { return slices.Contains(have, line) })
	if len(missing) == 0 {
		return nil
	}
	return fmt.Errorf("lacks what the release has:\n%s", strings.Join(missing, "\n"))
}

// flat lists all values of what JSON holds, each with its path: ipam[0].size = 253.
func flat(path string, v any) []string {
	var lines []string
	switch v := v.(type) {
	case map[string]any:
		for key, value := range v {
			lines = append(lines, flat(path+"."+key, value)...)
		}
	case []any:
		for i, value := range v {
			lines = append(lines, flat(fmt.Sprintf("%s[%d]", path, i), value)...)
		}
	}
	if len(lines) == 0 {
		lines = []string{fmt.Sprintf("%s = %v", path, v)}
	}
	return lines
}
