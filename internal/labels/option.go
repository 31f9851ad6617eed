package labels

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// KeyPrefix is the start of the key labels.NAME.
const KeyPrefix = container.ReaderKeyPrefix

// maxOptions limits the size of Options in bytes, because every Listing contains them.
const maxOptions = 1024

// Options holds all labels options of a network as a comparable value, such as "metrics=prometheus proxy=caddy,traefik".
type Options string

// Reader is the name of the containers that may read the labels with certain prefixes.
type Reader struct {
	Name     string
	Prefixes Prefixes
}

// Prefixes are the sorted, lowercase prefixes of label keys. They match keys in any case, because Traefik ignores case.
type Prefixes []string

var validPrefix = regexp.MustCompile(`^[a-z0-9_][a-z0-9_./:-]*$`)

// Add parses the option labels.NAME.
func (o *Options) Add(name, value string) error {
	name, isValid := vip.ParseName(name)
	if !isValid {
		return errors.New("the key must end with the name or alias of the containers that read the labels, as in labels.proxy")
	}
	if o.PrefixesOf(name) != nil {
		return errors.New("the reader is defined twice, because names are not case-sensitive; remove one of the options")
	}

	prefixes, err := parsePrefixes(value)
	if err != nil {
		return err
	}

	entries := append(strings.Fields(string(*o)), name+"="+prefixes.String())
	slices.Sort(entries)

	joined := strings.Join(entries, " ")
	if len(joined) > maxOptions {
		return fmt.Errorf("the names and prefixes of all readers exceed %d characters; use fewer or shorter prefixes", maxOptions)
	}

	*o = Options(joined)

	return nil
}

func parsePrefixes(value string) (out Prefixes, err error) {
	for text := range strings.SplitSeq(value, ",") {
		prefix := strings.ToLower(strings.TrimSpace(text))
		if !validPrefix.MatchString(prefix) {
			return nil, fmt.Errorf("%q is not the start of a label key; specify prefixes without wildcards or values, as in traefik,com.example", text)
		}

		out = append(out, prefix)
	}

	slices.Sort(out)

	return slices.Compact(out), nil
}

// Readers returns the readers in a fixed order.
func (o Options) Readers() (out []Reader) {
	for entry := range strings.FieldsSeq(string(o)) {
		name, prefixes, _ := strings.Cut(entry, "=")
		out = append(out, Reader{name, strings.Split(prefixes, ",")})
	}

	return out
}

// PrefixesOf returns the prefixes of a reader, or nil if there is no such reader.
func (o Options) PrefixesOf(name string) Prefixes {
	for _, r := range o.Readers() {
		if r.Name == name {
			return r.Prefixes
		}
	}

	return nil
}

// String returns the value of the option.
func (p Prefixes) String() string { return strings.Join(p, ",") }

// Covers reports whether p matches every key that other matches.
func (p Prefixes) Covers(other Prefixes) bool {
	return !slices.ContainsFunc(other, func(prefix string) bool { return !p.match(prefix) })
}

func (p Prefixes) match(key string) bool {
	key = strings.ToLower(key)

	return slices.ContainsFunc(p, func(prefix string) bool { return strings.HasPrefix(key, prefix) })
}
