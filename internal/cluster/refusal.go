package cluster

import (
	"fmt"
	"regexp"
	"strings"
)

// Refusal is the error for a rejected command. Every host computes the same Refusal for a command. Text states the
// cause and the remedy, and Holders lists the hosts that block the request.
type Refusal struct {
	Code    Code     `json:"code"`
	Text    string   `json:"text"` // as stored and sent; Error returns the text for users
	Holders []HostID `json:"holders,omitempty"`
	Gen     uint64   `json:"gen,omitempty"` // generation of the cluster state; set with OtherGen
}

// Refuse returns a Refusal with the given code and formatted text.
func Refuse(code Code, format string, args ...any) *Refusal {
	return &Refusal{Code: code, Text: fmt.Sprintf(format, args...)}
}

// Error returns the text in the terms of the manual.
func (r *Refusal) Error() string {
	text := displayedPhrases.Replace(r.Text)

	return omittedOption.ReplaceAllString(text, "omit $1")
}

var omittedOption = regexp.MustCompile(`\bleave (it|--subnet|-o \w+) out\b`)

// displayedPhrases rewords the refusals that the cluster state stores. Their stored text cannot change, because it is
// part of the checksum that hosts of different releases compare.
var displayedPhrases = strings.NewReplacer(
	// Hosts
	"the cluster knows no ", "the cluster has no ",
	"names those that it knows", "lists the hosts",
	"once it is off for good", "once the host is permanently shut down",
	"is the former installation", "is the previous installation",
	"; and the one on ", " and the network on ",
	"that are to change sides", "that should join the other cluster",

	// Recovery
	"nothing new is leased of pool", "no new addresses can be leased from pool",
	"was not heard since the registry", "has not reconnected since the cluster state",
	"were not heard since the registry", "have not reconnected since the cluster state",
	"addresses of it that the lost log leased", "addresses whose leases were in the lost Raft log",
	"say that it is off for good", "confirm that it is permanently shut down",
	"say that they are off for good", "confirm that they are permanently shut down",

	// Pools and addresses
	"inside of the --subnet", "inside the --subnet",
	"choose one inside of it", "choose an address inside the pool",
	"has no address for containers at all", "has no usable address for containers",
	"can give it back", "can release the block",
	"can be given back", "can be released",
	"name one with --subnet", "specify --subnet",
	"stands for the pool", "is already used for the pool",
	" already, as the first host chose it:", ", which the first host chose:",
	"stands for any router of pool", "is the subnet-router anycast address of pool",
	"is reserved by --aux-address", "is reserved by --aux-address or as a service address",
	": choose another one", ": choose another address",
	", so that it is attached first", "",

	// Networks
	"use exactly its subnets to join it, or others", "use exactly the same subnets to join that network, or choose other subnets",
	", and this one asks for ", ", but this request specifies ",
	"create the network anew", "recreate the network on all hosts",
)
