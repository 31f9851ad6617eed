// Package problem defines the problems that isthmus can report, and the messages that describe them.
//
// A [Problem] consists of a [Code] and the [Facts] about what is affected. Each code is declared once, together with
// its message templates, in the file for its subject. Status, doctor, trace, events, the status page, metrics, the log
// and docs/problems.md all use these declarations. Programs must identify a problem by its code and never parse its
// text.
package problem

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Problem is a fault or warning to report to the user. Create one with [New].
type Problem struct {
	Code  Code  `json:"code,omitempty"`
	Level Level `json:"level,omitempty"`
	Facts
	Because Code `json:"because,omitempty"` // the root cause in the same list, if this problem is a side effect

	Cause  string `json:"cause"`
	Remedy string `json:"remedy"`
	Run    string `json:"run,omitempty"`  // see Kind
	On     Place  `json:"on,omitempty"`   // see Kind
	Harm   string `json:"harm,omitempty"` // see Kind
}

// Facts describe what a problem affects and the evidence for it. Message templates refer to a field by its JSON key in
// braces, as in {hosts}.
type Facts struct {
	Network   string `json:"network,omitempty"` // the network's subnets
	Hosts     []Host `json:"hosts,omitempty"`   // affected hosts other than the reporting host
	Container string `json:"container,omitempty"`
	Link      string `json:"link,omitempty"`
	Address   string `json:"address,omitempty"` // an IP address or a subnet
	Port      string `json:"port,omitempty"`    // for example 8475/udp
	Subject   string `json:"subject,omitempty"` // anything else that identifies the problem, such as a chain, sysctl or setting

	Since time.Time `json:"since,omitzero"`
	Seen  string    `json:"seen,omitempty"`
	Words Words     `json:"-"` // values for additional placeholders

	HasWorked bool `json:"worked,omitempty"` // TrafficLost only: test packets have arrived since both plugins started

	// SummarizeLosses compares these fields. A loss has all properties of its packets, and the addresses of its two
	// containers. A cause may have the properties and the subnets to which it is limited.
	Traffic Traffic        `json:"-"`
	Ends    []netip.Addr   `json:"-"`
	Subnets []netip.Prefix `json:"-"`

	Settings string `json:"-"` // the arguments for the command in Kind.Update, as shell syntax; empty if no update helps
}

// Host identifies a host that a problem concerns.
type Host struct {
	ID   cluster.HostID `json:"id,omitempty"` // empty if the host is not a member
	Name string         `json:"name"`
}

// Level is the severity of a problem.
type Level string

// Severity levels.
const (
	Fault   Level = "fault" // containers on the reporting host are affected now
	Warning Level = "warning"
)

// Place specifies on which host to run the command of a remedy.
type Place string

// Places to run a command.
const (
	Here  Place = "here"  // on the host that reports the problem
	There Place = "there" // on the hosts in Facts.Hosts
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

// Join combines a cause and its remedy into one line. Sentences are separated by a space, and fragments without a period
// by a colon.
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

// Error implements the error interface, so that a Problem can be wrapped in an error and extracted with errors.AsType.
func (p Problem) Error() string { return p.String() }

// About reports whether the problem concerns host.
func (p Problem) About(host cluster.HostID) bool {
	return slices.ContainsFunc(p.Hosts, func(h Host) bool { return h.ID == host })
}

// Key returns a string that identifies the problem. It depends on the code and the affected objects, but not on the
// evidence or the time.
func (p Problem) Key() string {
	key := p.keyWithoutHosts()
	for _, h := range p.Hosts {
		key += "|" + h.key()
	}
	return key
}

// Keys returns one key for each affected host. A host's key stays the same when other hosts become affected or recover.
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
	return string(p.Code) + "|" + p.Network + "|" + p.Container + "|" + p.Link + "|" + p.Address + "|" + p.Port + "|" + p.Subject
}

func (h Host) key() string {
	if h.ID == "" {
		return h.Name
	}
	return string(h.ID)
}

// Find returns the first problem in list that has one of the codes.
func Find(list []Problem, codes ...Code) (Problem, bool) {
	if i := slices.IndexFunc(list, func(p Problem) bool { return slices.Contains(codes, p.Code) }); i >= 0 {
		return list[i], true
	}
	return Problem{}, false
}

// Same reports whether p and q have the same key.
func (p Problem) Same(q Problem) bool { return p.Key() == q.Key() }

// Code identifies a kind of problem. Codes never change, because alerts and scripts depend on them.
type Code string

// Kind contains the properties and message templates that all problems with one code share.
type Kind struct {
	Code  Code
	Level Level
	Event string // the event kind; defaults to "problem"

	// Cause states what is affected and why. Remedy states what to do and on which host. It starts with the steps that
	// change nothing, and puts any harmful step after an "only if" condition.
	//
	// Both are templates of one or two full sentences that refer to Facts in braces. They must read correctly for one
	// host and for several, and must not start with a placeholder, because values are inserted without being
	// capitalized.
	Cause, Remedy string

	Run  string // the command that replaces {run} in Remedy
	On   Place  // where to run the command
	Harm string // the damage that the remedy can do if the diagnosis is wrong, if any

	// Update replaces Remedy for a shared network. {update} stands for the command that applies Facts.Settings.
	Update string

	CausedBy []Code // possible root causes; the relation is transitive
	HostWide bool   // affects this host as a whole, although Hosts lists the hosts that cause it
	More     string // further explanation for the manual, in Markdown
}

var kinds = map[Code]Kind{}

// declare registers a kind and returns its code. Codes are variables rather than constants, so that the compiler
// rejects a cycle in CausedBy as an initialization cycle.
func declare(k Kind) Code {
	if _, exists := kinds[k.Code]; exists {
		panic("duplicate problem code " + k.Code)
	}
	k.Event = cmp.Or(k.Event, "problem")
	kinds[k.Code] = k
	return k.Code
}

// Kinds returns all declared kinds, sorted by code.
func Kinds() []Kind {
	return slices.SortedFunc(maps.Values(kinds), func(a, b Kind) int { return cmp.Compare(a.Code, b.Code) })
}

// Kind returns the declaration of c. It returns the zero Kind for an unknown code, such as a code from a later release.
func (c Code) Kind() Kind { return kinds[c] }

// Words maps placeholder names to the values that replace them in message templates.
type Words map[string]any

// Shell is a value in Words that is already valid shell syntax. All other values are quoted when they are inserted into
// a command.
type Shell string

// New returns a problem whose cause, remedy and command are the templates of code, filled in with f.
func New(code Code, f Facts) Problem {
	k := kinds[code]
	f.Seen = strings.ReplaceAll(f.Seen, "\n", "; ") // errors.Join separates errors with newlines.
	p := Problem{Code: code, Level: k.Level, Facts: f, On: k.On, Harm: k.Harm}
	p.Run = expand(k.Run, func(name string) string {
		if s, ok := f.Words[name].(Shell); ok {
			return string(s)
		}
		return Quote(f.value(name))
	})
	p.Cause, p.Remedy = expand(k.Cause, p.word), expand(k.Remedy, p.word)
	return p
}

// WithRemedyOf returns p with the remedy of another code.
func (p Problem) WithRemedyOf(code Code) Problem {
	other := New(code, p.Facts)
	p.Remedy, p.Run, p.On, p.Harm = other.Remedy, other.Run, other.On, other.Harm

	return p
}

func (p Problem) word(name string) string {
	if name == "run" {
		return "`" + p.Run + "`"
	}

	return p.value(name)
}

var placeholder = regexp.MustCompile(`\{[a-z]+\}`)

// expand replaces the placeholders in text. It makes a single pass, so braces in user-supplied names are not expanded.
func expand(text string, word func(name string) string) string {
	return placeholder.ReplaceAllStringFunc(text, func(name string) string { return word(name[1 : len(name)-1]) })
}

func (f Facts) value(name string) string {
	switch name {
	case "hosts":
		names := make([]string, len(f.Hosts))
		for i, h := range f.Hosts {
			names[i] = h.Name
		}
		return cluster.FormatList(names)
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

var shellSafe = regexp.MustCompile(`^[\w@%+=:,./-]+$`)

// Quote returns text as a single shell word, quoted if necessary.
func Quote(text string) string {
	if shellSafe.MatchString(text) {
		return text
	}
	return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
}

// Explain merges the problems that the components of a host found into one diagnosis. It removes duplicates, sets
// Because on each problem that is a side effect of another, and sorts the result into faults, warnings and side
// effects.
func Explain(found []Problem) []Problem {
	list, seen := []Problem{}, map[string]bool{}
	byCode := map[Code][]Problem{}
	for _, p := range found {
		if key := p.Key(); !seen[key] {
			seen[key] = true
			list, byCode[p.Code] = append(list, p), append(byCode[p.Code], p)
		}
	}
	for i, p := range list {
		list[i].Because = rootCause(p, byCode)
	}
	slices.SortStableFunc(list, func(a, b Problem) int { return cmp.Compare(a.rank(), b.rank()) })
	return list
}

// Causes splits the result of [Explain] into root causes and their side effects.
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

// rootCause returns the code of the deepest cause of p, or "" if p has none. Other problems explain p only if one of
// them affects this host as a whole, or if together they cover all hosts of p. This rule prevents one offline host from
// hiding that another host is unreachable.
func rootCause(p Problem, byCode map[Code][]Problem) (deepest Code) {
	explained := map[string]bool{}
	for _, code := range p.Code.possibleCauses() {
		for _, q := range byCode[code] {
			if q.unrelatedTo(p) {
				continue
			}
			if len(q.Hosts) == 0 || kinds[code].HostWide {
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

// unrelatedTo reports whether p concerns a different network, container or interface than q. A VLAN interface such as
// eth0.5 is related to its parent interface, which is recognized by name.
func (p Problem) unrelatedTo(q Problem) bool {
	if p.Address != "" && p.Address == q.Address {
		return false // Possibly only one of the two problems knows which container has the address.
	}

	isOtherNetwork := p.Network != "" && p.Network != q.Network
	isOtherContainer := p.Container != "" && p.Container != q.Container
	isOtherLink := p.Link != "" && q.Link != "" && !strings.HasPrefix(q.Link+".", p.Link+".")

	return isOtherNetwork || isOtherContainer || isOtherLink
}

// possibleCauses returns all codes that can explain c, directly or indirectly. Each code precedes the codes that it
// explains.
func (c Code) possibleCauses() (out []Code) {
	for _, of := range kinds[c].CausedBy {
		for _, code := range append(of.possibleCauses(), of) {
			if !slices.Contains(out, code) {
				out = append(out, code)
			}
		}
	}
	return out
}
