package problem

import (
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Setting returns the arguments with which isthmus networks update gives an option a value, or unsets the option if the
// value is empty.
func Setting(option, value string) string {
	if value == "" {
		return "--unset " + Quote(option)
	}

	return Quote(option + "=" + value)
}

// EncryptionSettings returns the arguments that enable encryption, which excludes a fallback tunnel.
func EncryptionSettings(def cluster.Definition) string {
	if def.Fallback == "ipip" || def.Fallback == "gre" {
		return "encrypt=wireguard --unset fallback"
	}

	return "encrypt=wireguard"
}

// UpdateCommand returns the command that changes a shared network, in backquotes. settings is shell syntax.
func UpdateCommand(n cluster.Network, settings string) string {
	name := n.Shared.Name
	if strings.HasPrefix(name, "-") { // The name would be parsed as a flag.
		name = n.Pools[0].String()
	}

	return "`isthmus networks update " + Quote(name) + " " + settings + "`"
}

// OfferUpdates returns the problems with Kind.Update as their remedy, wherever the affected network can be updated.
func OfferUpdates(problems []Problem, state *cluster.State) []Problem {
	out := slices.Clone(problems)

	for i, p := range out {
		if p.Settings == "" {
			continue
		}

		var commands []string
		for _, n := range state.Shared() {
			if n.IsUpdatable() && p.concerns(n) {
				commands = append(commands, UpdateCommand(n, p.Settings))
			}
		}

		if len(commands) > 0 {
			out[i] = p.withUpdate(cluster.FormatList(commands))
		}
	}

	return out
}

func (p Problem) concerns(n cluster.Network) bool {
	switch p.Code {
	case NetworkRefused:
		return p.Subject == n.Shared.Name
	case TunnelCut:
		return p.Words["tunnel"] == n.Def.Fallback
	}

	first, _, _ := strings.Cut(p.Network, " + ")

	return first == n.Pools[0].String()
}

func (p Problem) withUpdate(command string) Problem {
	p.Harm = "" // No container stops.
	p.Remedy = expand(kinds[p.Code].Update, func(name string) string {
		if name == "update" {
			return command
		}

		return p.word(name)
	})

	return p
}
