package bgp

import (
	"fmt"
	"log/slog"
	"strings"

	"github.com/osrg/gobgp/v4/api"
	"github.com/osrg/gobgp/v4/pkg/packet/bgp"
)

// causes maps each log message with which the library reports a session failure to a function that builds an
// explanation and a remedy for the user. After an update of the library, check that it still uses these messages.
var causes = map[string]func(p Peer, as uint32, field func(string) slog.Value) string{
	"failed to connect": func(p Peer, _ uint32, field func(string) slog.Value) string {
		return explainConnectError(p, fmt.Sprint(field("Error").Any()))
	},
	"outgoing connection IO error": func(p Peer, as uint32, _ func(string) slog.Value) string {
		return notNeighbor(p, as)
	},
	sentNotification: func(p Peer, as uint32, field func(string) slog.Value) string {
		return explainNotification(p, as, uint8(field("Code").Int64()), uint8(field("Subcode").Int64()), true)
	},
	"received notification": func(p Peer, as uint32, field func(string) slog.Value) string {
		return explainNotification(p, as, uint8(field("Code").Int64()), uint8(field("Subcode").Int64()), false)
	},
	"cannot set TTL": func(p Peer, _ uint32, field func(string) slog.Value) string {
		return fmt.Sprintf("set the TTL for %s: %v", p.Name(), field("Error").Any())
	},
}

// sentNotification is the message that the library logs when it closes a session.
const sentNotification = "sent notification"

// bfdDown is the Cease subcode of RFC 9384.
const bfdDown = 10

// md5Failed begins the error with which the library refuses a router whose password it cannot set.
const md5Failed = "failed to set md5"

// explainAddError explains why the library refused a router.
func explainAddError(p Peer, err error) string {
	switch {
	case strings.HasPrefix(err.Error(), md5Failed):
		_, cause, _ := strings.CutLast(err.Error(), ": ")
		return fmt.Sprintf("set the password for %s: %s; connections with this router are refused", p.Name(), cause)
	case p.Interface != "":
		return fmt.Sprintf("find the router on %s: %v; the router must be the only neighbor on the interface and must send router advertisements", p.Interface, err)
	}
	return fmt.Sprintf("add %s: %v", p.Name(), err)
}

// explainConnectError explains why the TCP connection to a router failed.
func explainConnectError(p Peer, err string) string {
	at := fmt.Sprintf("connect to %s port %d: ", p.Name(), p.Port)
	switch {
	case strings.Contains(err, "connection refused"):
		return at + "connection refused: the router does not run BGP on that port, or does not expect this host; add this host as a neighbor on the router"
	case strings.Contains(err, "timeout") && p.Password != "" && strings.Trim(string(p.Password), `"'`) != string(p.Password):
		return at + "no answer: the router is down, is behind a firewall, or has a different password; the quotes in the password file count as part of the password, so remove them"
	case strings.Contains(err, "timeout") && p.Password != "":
		return at + "no answer: the router is down, is behind a firewall, or has a different password (segments with a wrong signature are dropped silently); compare the passwords"
	case strings.Contains(err, "timeout"):
		return at + "no answer: the router is down, is behind a firewall, or expects a password or TTL security; check the router's neighbor statement for this host"
	case strings.Contains(err, "no route to host"), strings.Contains(err, "network is unreachable"):
		return at + "unreachable: this host has no route to the router, or no device has that address"
	case strings.Contains(err, "cannot assign requested address") && p.Source.IsValid():
		return at + "this host does not have the address " + p.Source.String() + "; correct source="
	}
	return at + err[strings.LastIndex(err, ": ")+len(": "):]
}

// explainNotification explains a NOTIFICATION message that this host sent or received.
func explainNotification(p Peer, as uint32, code, subcode uint8, sent bool) string {
	said := bgp.NewNotificationErrorCode(code, subcode).String()
	who := p.Name() + " closed the session"
	if sent {
		who = "this host closed the session with " + p.Name()
	}
	is := func(c, s uint8) bool { return code == c && subcode == s }
	switch {
	case is(bgp.BGP_ERROR_OPEN_MESSAGE_ERROR, bgp.BGP_ERROR_SUB_BAD_PEER_AS) && sent:
		return fmt.Sprintf("%s: the router is not in AS %d; correct as= in BGP_PEERS", who, p.AS)
	case is(bgp.BGP_ERROR_OPEN_MESSAGE_ERROR, bgp.BGP_ERROR_SUB_BAD_PEER_AS):
		return fmt.Sprintf("%s: the router does not expect AS %d for this host; correct BGP_AS, or remote-as on the router", who, as)
	case is(bgp.BGP_ERROR_OPEN_MESSAGE_ERROR, bgp.BGP_ERROR_SUB_BAD_BGP_IDENTIFIER):
		return who + ": both have the same router ID; set BGP_ROUTER_ID to a different one"
	case is(bgp.BGP_ERROR_CEASE, bgp.BGP_ERROR_SUB_MAXIMUM_NUMBER_OF_PREFIXES_REACHED) && !sent:
		return who + ": this host announces more prefixes than the router allows; raise maximum-prefix on the router"
	case is(bgp.BGP_ERROR_CEASE, bfdDown) && sent:
		return who + ": BFD receives no packets from the router; check the link and the router's BFD configuration"
	case code == bgp.BGP_ERROR_CEASE && !sent:
		return fmt.Sprintf("%s: the session was shut down or reconfigured on the router (%s)", who, said)
	case code == bgp.BGP_ERROR_HOLD_TIMER_EXPIRED && sent:
		return who + ": the hold timer expired; check the link and the router"
	case code == bgp.BGP_ERROR_FSM_ERROR && sent:
		return notNeighbor(p, as)
	}
	return fmt.Sprintf("%s: %s", who, said)
}

// notNeighbor returns the explanation for a router that closes the connection before the session is established.
func notNeighbor(p Peer, as uint32) string {
	return fmt.Sprintf("%s refused the session: the router does not expect AS %d from this address; add this host as a neighbor on the router, or correct BGP_AS", p.Name(), as)
}

// explainDisconnect explains why an established session ended, given the reason that the library reports. It returns ""
// if a log message of the library provides a better explanation.
func explainDisconnect(p Peer, reason api.PeerState_DisconnectReason) string {
	switch reason {
	case api.PeerState_DISCONNECT_REASON_READ_FAILED, api.PeerState_DISCONNECT_REASON_WRITE_FAILED, api.PeerState_DISCONNECT_REASON_GRACEFUL_RESTART:
		return p.Name() + " closed the connection without a notification: the router is restarting, or the link is down"
	case api.PeerState_DISCONNECT_REASON_HOLD_TIMER_EXPIRED:
		return explainNotification(p, 0, bgp.BGP_ERROR_HOLD_TIMER_EXPIRED, 0, true)
	}
	return ""
}
