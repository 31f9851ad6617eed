package nftconn

import (
	"errors"
	"fmt"

	"golang.org/x/sys/unix"
)

// explainBuffers adds the remedy to the error of a transaction that exceeds the socket buffers. In a user namespace, the
// kernel reduces bufferSize to two sysctls of the whole machine, whose defaults can be too low for 300 rules.
//
// EMSGSIZE means that the transaction was not sent. ENOBUFS means that replies were lost, so it may have succeeded.
func explainBuffers(err error) error {
	if !errors.Is(err, unix.EMSGSIZE) && !errors.Is(err, unix.ENOBUFS) {
		return err
	}

	return fmt.Errorf("the rules exceed the socket buffers; if this host is an unprivileged container, raise net.core.rmem_max and "+
		"net.core.wmem_max to at least 16777216 on the machine that runs it (%w)", err)
}
