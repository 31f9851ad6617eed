package diagnosis

import (
	"errors"
	"fmt"
	"net"
	"os"
	"syscall"
	"testing"

	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/config"
)

func TestWhyNotReady(t *testing.T) {
	taken := &net.OpError{Op: "listen", Net: "udp", Addr: &net.UDPAddr{Port: 7950}, Err: os.NewSyscallError("bind", syscall.EADDRINUSE)}
	for _, c := range []struct {
		reason error
		code   problem.Code
		port   string
	}{
		{errors.New("isthmus is starting"), problem.NotReady, ""},
		{&os.PathError{Op: "write", Path: "state.db", Err: syscall.ENOSPC}, problem.DiskFull, ""},
		{&os.PathError{Op: "open", Path: "state.db", Err: syscall.EROFS}, problem.DiskReadOnly, ""},
		{taken, problem.PortTaken, "7950/udp"},
		{config.Invalid(SettingsProblem(errors.New("read JOIN"))), problem.SettingsRefused, ""},
	} {
		if p := NotReady(errors.Join(fmt.Errorf("open: %w", c.reason))); p.Code != c.code || p.Port != c.port {
			t.Errorf("%v: %s, port %q", c.reason, p.Code, p.Port)
		}
	}
}
