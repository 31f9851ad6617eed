package guard

import (
	"encoding/binary"
	"math"
	"math/bits"
	"slices"

	"github.com/google/nftables/expr"

	"github.com/isthmus-net/isthmus/internal/nftconn/match"
)

const (
	maxHashed    = 48 // Only this part of an encoded name counts. The nft program runs out of registers with more.
	registerSize = 16
	ignoreCase   = 0xdf
)

// hashOf returns the value that loadHash computes for a name, and the number of bytes that it must load.
func hashOf(name string) (hash uint32, size int) {
	encoded := match.EncodeName(name)
	size = min(len(encoded), maxHashed)

	for i := range encoded {
		encoded[i] &= ignoreCase
	}

	return uint32(uint64(lookup3(encoded[:size], hashedSize(size), uint32(size))) * math.MaxUint32 >> 32), size
}

// hashedSize returns the size with the padding that the nft program would add to a concatenation.
func hashedSize(size int) int {
	if size <= registerSize {
		return size
	}

	return (size + 3) &^ 3
}

// loadHash loads the hash of the first bytes of a question into register 1. Their number is the seed, because the padding
// would otherwise be mistaken for the end of a name.
func loadHash(q match.Question, size int) (m match.Exprs) {
	for at := 0; at < size; at += registerSize {
		register, n := uint32(1+at/registerSize), min(size-at, registerSize)

		m = append(m,
			&expr.Payload{DestRegister: register, Base: expr.PayloadBaseTransportHeader, Offset: uint32(q) + uint32(at), Len: uint32(n)},
			match.Mask(register, slices.Repeat([]byte{ignoreCase}, n)...),
		)
	}

	return append(m, &expr.Hash{SourceRegister: 1, DestRegister: 1, Length: uint32(hashedSize(size)), Modulus: math.MaxUint32, Seed: uint32(size)})
}

// lookup3 computes Bob Jenkins's hash function of that name, which nftables calls jhash, for data that is padded with zeros to size.
func lookup3(data []byte, size int, seed uint32) uint32 {
	const blockSize = 12

	var padded [maxHashed + blockSize]byte
	copy(padded[:], data)

	start := 0xdeadbeef + uint32(size) + seed
	v := [3]uint32{start, start, start}

	for at := 0; at < size; at += blockSize {
		for i := range v {
			v[i] += binary.LittleEndian.Uint32(padded[at+4*i:])
		}

		if at+blockSize >= size {
			break
		}

		for i, rotation := range []int{4, 6, 8, 16, 19, 4} {
			a, b, c := &v[i%3], &v[(i+1)%3], &v[(i+2)%3]
			*a = (*a - *c) ^ bits.RotateLeft32(*c, rotation)
			*c += *b
		}
	}

	for i, rotation := range []int{14, 11, 25, 16, 4, 14, 24} {
		a, b := &v[(i+2)%3], v[(i+1)%3]
		*a = (*a ^ b) - bits.RotateLeft32(b, rotation)
	}

	return v[2]
}
