package problem

import (
	"fmt"
	"strings"
)

// LacksModules wraps an error of the kernel with the modules whose absence caused it, and with the remedy.
func LacksModules(err error, modules ...string) error {
	noun := "module"
	if len(modules) > 1 {
		noun = "modules"
	}

	return fmt.Errorf("the kernel lacks the %s %s; run `modprobe -a %s`, or boot a kernel that includes the %[1]s (%[4]w)",
		noun, strings.Join(modules, ", "), strings.Join(modules, " "), err)
}
