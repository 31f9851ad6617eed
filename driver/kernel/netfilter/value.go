package netfilter

import (
	"bytes"
	"net/netip"
	"slices"
)

// match says which packets meet a condition. Of two conditions, the greater one holds for both.
type match int

const (
	all match = iota
	someFlows
	somePackets
	none
)

func matchOf(holds bool) match {
	if holds {
		return all
	}
	return none
}

// not inverts a match, if told so.
func (m match) not(invert bool) match {
	if invert && (m == all || m == none) {
		return none - m
	}
	return m
}

func (m match) or(other match) match { return max(m.not(true), other.not(true)).not(true) }

// value is what a rule reads of packets.
type value []octet

// octet has each bit in one of its fields at most.
type octet struct{ is, byFlow, byPacket byte }

func known(b ...byte) value {
	v := make(value, len(b))
	for i := range b {
		v[i].is = b[i]
	}
	return v
}

func byFlow(n int) value   { return slices.Repeat(value{{byFlow: 0xff}}, n) }
func byPacket(n int) value { return slices.Repeat(value{{byPacket: 0xff}}, n) }

func addressIn(p netip.Prefix) value {
	v := known(p.Masked().Addr().AsSlice()...)
	for i := range v {
		v[i].byFlow = 0xff >> max(0, p.Bits()-8*i)
	}
	return v
}

// cut is a copy of n bytes. What lies beyond the end may be anything.
func (v value) cut(at, n int) value {
	out := byPacket(n)
	copy(out, v[min(at, len(v)):])
	return out
}

// masked is v & mask ^ xor; xor may be shorter.
func (v value) masked(mask, xor []byte) value {
	v = v.cut(0, len(mask))
	for i, m := range mask {
		o := octet{v[i].is & m, v[i].byFlow & m, v[i].byPacket & m}
		if i < len(xor) {
			o.is ^= xor[i] &^ (o.byFlow | o.byPacket)
		}
		v[i] = o
	}
	return v
}

// doubt is the match of a condition that the known bits do not decide.
func (v value) doubt() match {
	if slices.ContainsFunc(v, func(o octet) bool { return o.byPacket != 0 }) {
		return somePackets
	}
	return someFlows
}

func (v value) equals(b []byte) match {
	v, m := v.cut(0, len(b)), all
	for i, o := range v {
		open := o.byFlow | o.byPacket
		if o.is != b[i]&^open {
			return none
		}
		if open != 0 {
			m = v.doubt()
		}
	}
	return m
}

// compare tells for which packets v comes before b (-1), or behind it (1).
func (v value) compare(b []byte, side int) match {
	v = v.cut(0, len(b))
	least, most := make([]byte, len(v)), make([]byte, len(v))
	for i, o := range v {
		least[i], most[i] = o.is, o.is|o.byFlow|o.byPacket
	}
	if is := bytes.Compare(least, b) == side; is == (bytes.Compare(most, b) == side) {
		return matchOf(is)
	}
	return v.doubt()
}

func (v value) between(first, last []byte) match {
	return v.compare(first, -1).or(v.compare(last, 1)).not(true)
}
