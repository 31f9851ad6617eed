package match

import (
	"slices"
	"strings"

	"github.com/google/nftables/expr"
)

// Question is the offset of the first question of a DNS message from the transport header.
type Question uint32

// UDPQuestion follows the UDP header and the DNS header.
const UDPQuestion Question = 8 + 12

// MaxLabel is the length of the longest label in a DNS name.
const MaxLabel = 63

// LastOffset is the last offset at which older kernels can load bytes of a packet.
const LastOffset = 255

// EncodeName returns a name without a final dot as it appears in a DNS message.
func EncodeName(name string) (encoded []byte) {
	for label := range strings.SplitSeq(name, ".") {
		if label != "" {
			encoded = append(append(encoded, byte(len(label))), label...)
		}
	}

	return append(encoded, 0)
}

// Is matches a lowercase name in any case.
func (q Question) Is(name string) (m Exprs) {
	const registerSize, lowerCase = 16, 0x20

	for chunk := range slices.Chunk(EncodeName(name), registerSize) {
		mask := slices.Repeat([]byte{0xff}, len(chunk))
		for i, b := range chunk {
			if 'a' <= b && b <= 'z' {
				mask[i] &^= lowerCase
				chunk[i] &^= lowerCase
			}
		}

		m = append(m, Payload(expr.PayloadBaseTransportHeader, uint32(q), uint32(len(chunk))), Mask(1, mask...), Equals(chunk...))
		q += registerSize
	}

	return m
}

// InDomain returns alternatives that together match the names that consist of one label and a lowercase domain, which may be empty.
func (q Question) InDomain(domain string) (alternatives []Exprs) {
	for size := Question(1); size <= MaxLabel; size++ {
		hasSize := Bytes(expr.PayloadBaseTransportHeader, uint32(q), byte(size))
		alternatives = append(alternatives, append(hasSize, (q+1+size).Is(domain)...))
	}

	return alternatives
}
