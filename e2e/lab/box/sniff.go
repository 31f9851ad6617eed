package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"regexp"
	"time"

	"github.com/spf13/pflag"
	"golang.org/x/sys/unix"
)

type sniffer struct {
	subnets []net.IPNet
	again   time.Duration
}

func (s *sniffer) options(flags *pflag.FlagSet) {
	flags.IPNetSliceVar(&s.subnets, "subnet", nil, "Also print the addresses of packets from or to these subnets.")
	flags.DurationVar(&s.again, "again", time.Hour, "After so long, print again what was printed before.")
}

var sprayed = regexp.MustCompile(`<<([a-z0-9 .:+-]{12,})>>`) // too long for what is encrypted to have it by chance

// run prints "listening", and then the labels of spray in what arrives by any link, however deep in tunnels.
func (s *sniffer) run(ctx context.Context, _ []string) error {
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM, int(networkOrder(unix.ETH_P_ALL)))
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	if err := errors.Join(unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, 64<<20), unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_IGNORE_OUTGOING, 1),
		unix.SetsockoptTimeval(fd, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &unix.Timeval{Sec: 1})); err != nil {
		return fmt.Errorf("prepare socket: %w", err)
	}
	said := map[string]time.Time{}
	say := func(text string) {
		if time.Since(said[text]) > s.again {
			said[text] = time.Now()
			fmt.Println(text)
		}
	}
	say("listening")
	for b := make([]byte, 2048); ctx.Err() == nil; {
		n, from, err := unix.Recvfrom(fd, b, 0)
		if errors.Is(err, unix.EINTR) || errors.Is(err, unix.EAGAIN) {
			continue
		}
		if err != nil {
			return err
		}
		var src, dst net.IP
		switch networkOrder(from.(*unix.SockaddrLinklayer).Protocol) {
		case unix.ETH_P_IP:
			src, dst = b[12:16], b[16:20]
		case unix.ETH_P_IPV6:
			src, dst = b[8:24], b[24:40]
		}
		for _, subnet := range s.subnets {
			if subnet.Contains(src) || subnet.Contains(dst) {
				say(fmt.Sprintf("%s > %s", src, dst))
			}
		}
		if label := sprayed.FindSubmatch(b[:n]); label != nil {
			say(string(label[1]))
		}
	}
	return nil
}
