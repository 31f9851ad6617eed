package linux

import (
	"errors"
	"maps"
	"sync"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// autoconfSysctls are the IPv6 sysctls of an interface that decide which addresses and routes it learns
// from router advertisements.
var autoconfSysctls = []string{
	"forwarding", "accept_ra", "accept_ra_defrtr", "accept_ra_pinfo", "accept_ra_rtr_pref", "accept_ra_rt_info_min_plen",
	"accept_ra_rt_info_max_plen", "ra_defrtr_metric", "autoconf", "use_tempaddr", "disable_ipv6",
}

// autoconf remembers these sysctls for the interfaces of containers. Docker applies --sysctl only when a container
// starts, so an interface that is recreated would have the defaults of its sandbox and might ignore the routers.
// The methods must run inside the sandbox.
type autoconf struct {
	mu    sync.Mutex
	saved map[autoconfKey]map[string]string // only values that differ from the sandbox's defaults
}

type autoconfKey struct{ sandbox, link string }

// save records the sysctls of the interface h, which has the given name in its sandbox.
func (a *autoconf) save(h kernel.Interface, name, sandboxDir string) {
	values := readConfs("ipv6", name, autoconfSysctls)
	defaults := readConfs("ipv6", "default", autoconfSysctls)
	maps.DeleteFunc(values, func(sysctl, v string) bool { return v == "" || v == defaults[sysctl] })

	if readConf("ipv6", name, "accept_ra") == "" { // the interface was just deleted, or its MTU is too small for IPv6
		return
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	key := autoconfKey{h.Sandbox, h.Link.Name}
	if len(values) == 0 {
		delete(a.saved, key)
		return
	}
	if a.saved[key] == nil {
		a.forgetRemoved(sandboxDir)
	}
	a.saved[key] = values
}

// forgetRemoved drops the records of sandboxes that no longer exist.
func (a *autoconf) forgetRemoved(sandboxDir string) {
	maps.DeleteFunc(a.saved, func(key autoconfKey, _ map[string]string) bool {
		ns, err := sandbox.Open(key.sandbox, sandboxDir)
		if err == nil {
			ns.Close()
		}
		return errors.Is(err, sandbox.ErrNone) || errors.Is(err, sandbox.ErrUnmounted)
	})
}

// restore applies the recorded sysctls to a new interface. The kernel solicits routers when the interface goes up.
func (a *autoconf) restore(h kernel.Interface, name string) error {
	a.mu.Lock()
	values := a.saved[autoconfKey{h.Sandbox, h.Link.Name}]
	a.mu.Unlock()
	var errs []error
	for sysctl, v := range values {
		errs = append(errs, setIPv6(name, sysctl, v))
	}
	return errors.Join(errs...)
}
