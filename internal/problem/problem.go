// Package problem has what can be wrong, and the words in which people are told of it.
//
// A Problem is a code with what it hurts. Each code is declared once, with its words, in the file of its subject. Status, doctor,
// trace, events, the page, metrics, the log and docs/problems.md take them from there, and no code reads the words back.
package problem

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Problem is something that a person should know of. New makes one. Those that hosts of earlier releases tell have only a network,
// a cause and a remedy.
type Problem struct {
	Code  Code  `json:"code,omitempty"`
	Level Level `json:"level,omitempty"`
	Facts
	Because Code `json:"because,omitempty"` // it comes of another problem in the same list, and ends with that

	Cause  string `json:"cause"`
	Remedy string `json:"remedy"`
	Run    string `json:"run,omitempty"`  // see Kind
	On     Place  `json:"on,omitempty"`   // see Kind
	Harm   string `json:"harm,omitempty"` // see Kind
}

// Facts are what a problem is about, and what shows it. The words of a code name each by its key in JSON, as {hosts}.
type Facts struct {
	Network   string `json:"network,omitempty"` // its subnets
	Hosts     []Host `json:"hosts,omitempty"`   // others than the one that says it
	Container string `json:"container,omitempty"`
	Link      string `json:"link,omitempty"`
	Address   string `json:"address,omitempty"` // or a subnet
	Port      string `json:"port,omitempty"`    // as 8475/udp
	Subject   string `json:"subject,omitempty"` // what else tells it from others of its code: a chain, a sysctl, a setting

	Since time.Time `json:"since,omitzero"`
	Seen  string    `json:"seen,omitempty"`
	Words Words     `json:"-"` // what else the words of its code name
}

// Host is one that a problem is about.
type Host struct {
	ID   cluster.HostID `json:"id,omitempty"` // empty: it is no member
	Name string         `json:"name"`
}

// Level says how bad a problem is.
type Level string

// The levels.
const (
	Fault   Level = "fault" // containers of the host that says it lack something now
	Warning Level = "warning"
)

// Place is where a command is to be typed.
type Place string

// The places.
const (
	Here  Place = "here"  // on the host that has the problem
	There Place = "there" // on the hosts that it is about
	Both  Place = "both"
)

// What returns the cause, prefixed with the affected network if there is one.
func (p Problem) What() string { return WithNetwork(p.Network, p.Cause) }

// String returns the cause and the remedy on one line.
func (p Problem) String() string { return Join(p.What(), p.Remedy) }

// WithNetwork prefixes text with the network that it concerns. It returns text unchanged if network is empty.
func WithNetwork(network, text string) string {
	switch {
	case network == "":
		return text
	case isSentence(text):
		return "Network " + network + ": " + text
	}
	return "network " + network + ": " + text
}

// Join combines a cause and its remedy into one line. Sentences are separated by a space. Releases up to 0.4.0 send lower-case
// fragments without a period, which are separated by a colon.
func Join(cause, remedy string) string {
	switch {
	case remedy == "":
		return cause
	case isSentence(cause):
		return cause + " " + remedy
	}
	return cause + ": " + remedy
}

func isSentence(text string) bool { return strings.HasSuffix(text, ".") }

// Error lets a problem be the reason why something failed: errors.AsType finds it again.
func (p Problem) Error() string { return p.String() }

// About reports whether a problem is about a host.
func (p Problem) About(host cluster.HostID) bool {
	return slices.ContainsFunc(p.Hosts, func(h Host) bool { return h.ID == host })
}

// Key is the same for two problems that are the same, whatever was seen of them.
func (p Problem) Key() string {
	key := p.keyWithoutHosts()
	for _, h := range p.Hosts {
		key += "|" + h.key()
	}
	return key
}

// Keys has one key for each host of a problem, which stays while others join it or recover.
func (p Problem) Keys() []string {
	if len(p.Hosts) == 0 {
		return []string{p.Key()}
	}
	keys := make([]string, len(p.Hosts))
	for i, h := range p.Hosts {
		keys[i] = p.keyWithoutHosts() + "|" + h.key()
	}
	return keys
}

func (p Problem) keyWithoutHosts() string {
	if p.Code == "" {
		return p.What()
	}
	return string(p.Code) + "|" + p.Network + "|" + p.Container + "|" + p.Link + "|" + p.Address + "|" + p.Port + "|" + p.Subject
}

func (h Host) key() string {
	if h.ID == "" {
		return h.Name
	}
	return string(h.ID)
}

// Find returns the first problem of a list that has one of the codes.
func Find(list []Problem, codes ...Code) (Problem, bool) {
	if i := slices.IndexFunc(list, func(p Problem) bool { return slices.Contains(codes, p.Code) }); i >= 0 {
		return list[i], true
	}
	return Problem{}, false
}

// Same reports whether two problems are one.
func (p Problem) Same(q Problem) bool { return p.Key() == q.Key() }

// Code names a kind of problem. It never changes, since alerts and scripts know it.
type Code string

// Kind is what is said of all problems of one code.
type Kind struct {
	Code  Code
	Level Level
	Event string // the kind of its events; empty: problem

	// Cause says who suffers, and then what shows it. Remedy says what to type, and where. It begins with what changes nothing, and
	// has what may harm behind "only if". Each fits a line, is right for one host and for many, and names Facts in braces.
	Cause, Remedy string

	Run  string // the command that Remedy has as {run}
	On   Place  // where to type it
	Harm string // what it does where the diagnosis is wrong; empty: nothing

	Of      []Code // the problems that explain it, and so do those that explain these
	General bool   // it hurts this host as a whole, though it names the hosts that it comes of
	More    string // what the manual adds, in Markdown
}

var kinds = map[Code]Kind{}

// declare adds a kind to the registry. Codes are variables so that the compiler refuses a circle of explanations.
func declare(k Kind) Code {
	if _, twice := kinds[k.Code]; twice {
		panic("duplicate problem code " + k.Code)
	}
	k.Event = cmp.Or(k.Event, "problem")
	kinds[k.Code] = k
	return k.Code
}

// Kinds lists all of them, by code.
func Kinds() []Kind {
	return slices.SortedFunc(maps.Values(kinds), func(a, b Kind) int { return cmp.Compare(a.Code, b.Code) })
}

// Kind is that of a code; zero for one that only later releases know.
func (c Code) Kind() Kind { return kinds[c] }

// Words are values by the names that they have in the words of a code.
type Words map[string]any

// Shell is a value that consists of commands or arguments already. All others are quoted where they go into a command.
type Shell string

// New is a problem with the words of its code.
func New(code Code, f Facts) Problem {
	k := kinds[code]
	f.Seen = strings.ReplaceAll(f.Seen, "\n", "; ") // of errors that were joined
	p := Problem{Code: code, Level: k.Level, Facts: f, On: k.On, Harm: k.Harm}
	p.Run = fill(k.Run, func(name string) string {
		if s, ok := f.Words[name].(Shell); ok {
			return string(s)
		}
		return Quote(f.word(name))
	})
	word := func(name string) string {
		if name == "run" {
			return "`" + p.Run + "`"
		}
		return f.word(name)
	}
	p.Cause, p.Remedy = fill(k.Cause, word), fill(k.Remedy, word)
	return p
}

var placeholder = regexp.MustCompile(`\{[a-z]+\}`)

// fill goes through the text once, so braces in what users named stay as they are.
func fill(text string, word func(name string) string) string {
	return placeholder.ReplaceAllStringFunc(text, func(name string) string { return word(name[1 : len(name)-1]) })
}

func (f Facts) word(name string) string {
	switch name {
	case "hosts":
		names := make([]string, len(f.Hosts))
		for i, h := range f.Hosts {
			names[i] = h.Name
		}
		return cluster.Listed(names)
	case "network":
		return f.Network
	case "container":
		return f.Container
	case "link":
		return f.Link
	case "address":
		return f.Address
	case "port":
		return f.Port
	case "subject":
		return f.Subject
	case "since":
		return f.Since.Format("Jan 2 15:04 MST")
	case "seen":
		return strings.TrimSuffix(f.Seen, ".") // The template supplies the period.
	}
	return fmt.Sprint(f.Words[name])
}

var plain = regexp.MustCompile(`^[\w@%+=:,./-]+$`)

// Quote makes one word for the shell of a text.
func Quote(text string) string {
	if plain.MatchString(text) {
		return text
	}
	return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
}

// Explain makes one diagnosis of what the parts of a host found: nothing twice, each problem that comes of another one with the
// code of that, and causes first, faults before warnings.
func Explain(found []Problem) []Problem {
	list, had := []Problem{}, map[string]bool{}
	byCode := map[Code][]Problem{}
	for _, p := range found {
		if key := p.Key(); !had[key] {
			had[key] = true
			list, byCode[p.Code] = append(list, p), append(byCode[p.Code], p)
		}
	}
	for i, p := range list {
		list[i].Because = because(p, byCode)
	}
	slices.SortStableFunc(list, func(a, b Problem) int { return cmp.Compare(a.rank(), b.rank()) })
	return list
}

// Causes takes a diagnosis apart: what people should read, and what ends with that.
func Causes(list []Problem) (causes, consequences []Problem) {
	for _, p := range list {
		if p.Because == "" {
			causes = append(causes, p)
		} else {
			consequences = append(consequences, p)
		}
	}
	return causes, consequences
}

func (p Problem) rank() int {
	switch {
	case p.Because != "":
		return 2
	case p.Level != Fault:
		return 1
	}
	return 0
}

// because finds the deepest cause of a problem. Causes count that are about all of its hosts, together, or about this host as a
// whole: so one dead host does not hide that another one is cut off.
func because(p Problem, byCode map[Code][]Problem) (deepest Code) {
	explained := map[string]bool{}
	for _, code := range p.Code.causes() {
		for _, q := range byCode[code] {
			if q.besides(p) {
				continue
			}
			if len(q.Hosts) == 0 || kinds[code].General {
				return code
			}
			for _, h := range q.Hosts {
				explained[h.key()] = true
			}
		}
		if deepest == "" && slices.ContainsFunc(p.Hosts, func(h Host) bool { return explained[h.key()] }) {
			deepest = code
		}
	}
	if slices.ContainsFunc(p.Hosts, func(h Host) bool { return !explained[h.key()] }) {
		return ""
	}
	return deepest
}

// besides reports whether a problem is about another network, container or link than q. A VLAN is called after its link.
func (p Problem) besides(q Problem) bool {
	if p.Address != "" && p.Address == q.Address {
		return false // only one of them may know whose that is
	}
	return p.Network != "" && p.Network != q.Network || p.Container != "" && p.Container != q.Container ||
		p.Link != "" && q.Link != "" && !strings.HasPrefix(q.Link+".", p.Link+".")
}

// causes lists the codes that explain one, each before those that it explains.
func (c Code) causes() (out []Code) {
	for _, of := range kinds[c].Of {
		for _, code := range append(of.causes(), of) {
			if !slices.Contains(out, code) {
				out = append(out, code)
			}
		}
	}
	return out
}
