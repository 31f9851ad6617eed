package transport

import (
	"crypto/ed25519"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"math/big"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// publicSecret is used as the secret of a cluster that has none, so that both cases share one code path. It proves
// nothing, so only known members may use it.
const publicSecret = "isthmus: no cluster key"

// organization marks isthmus certificates, which distinguishes a host with a different key from an unrelated service.
const organization = "isthmus"

// keys contains the keys that are derived from a secret. The secret itself is not retained.
type keys struct {
	authority ed25519.PrivateKey
	gossip    []byte // nil without a secret
	datagram  []byte
	secret    bool // the cluster has a secret
}

func deriveKeys(secret []byte) (keys, error) {
	k := keys{secret: len(secret) > 0}
	if !k.secret {
		secret = []byte(publicSecret)
	}
	var err error
	derive := func(use string) []byte {
		b, e := hkdf.Key(sha256.New, secret, nil, "isthmus/1 "+use, 32)
		err = errors.Join(err, e)
		return b
	}
	seed := derive("certificate authority")
	k.datagram = derive("probe")
	if k.secret {
		k.gossip = derive("gossip")
	}
	if err != nil {
		return keys{}, fmt.Errorf("derive keys: %w", err)
	}
	k.authority = ed25519.NewKeyFromSeed(seed)
	return k, nil
}

// publicAuthority is the certificate authority of clusters without a secret.
var publicAuthority = func() ed25519.PublicKey {
	k, err := deriveKeys(nil)
	if err != nil {
		panic(err) // constant input
	}
	return k.authority.Public().(ed25519.PublicKey)
}()

// certify creates the certificate of a host. The validity dates are required by X.509, but are never checked.
func (k keys) certify(identity ed25519.PrivateKey) (tls.Certificate, error) {
	name := pkix.Name{Organization: []string{organization}}
	leaf := &x509.Certificate{
		SerialNumber: big.NewInt(1),
		Subject:      name,
		NotBefore:    time.Unix(0, 0),
		NotAfter:     time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC),
		KeyUsage:     x509.KeyUsageDigitalSignature,
		ExtKeyUsage:  []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	der, err := x509.CreateCertificate(nil, leaf, &x509.Certificate{Subject: name}, identity.Public(), k.authority)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("create certificate for this host: %w", err)
	}
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: identity}, nil
}

// verify checks a peer's certificate and returns its identity key. TLS proves
// that the peer holds that key.
func (k keys) verify(state tls.ConnectionState) (ed25519.PublicKey, error) {
	if len(state.PeerCertificates) == 0 {
		return nil, errNotIsthmus("the peer presented no certificate")
	}
	cert := state.PeerCertificates[0]
	key, ok := cert.PublicKey.(ed25519.PublicKey)
	if !ok || cert.SignatureAlgorithm != x509.PureEd25519 ||
		len(cert.Issuer.Organization) != 1 || cert.Issuer.Organization[0] != organization {
		return nil, errNotIsthmus("the peer's certificate belongs to another service")
	}
	signedBy := func(authority ed25519.PublicKey) bool {
		return ed25519.Verify(authority, cert.RawTBSCertificate, cert.Signature)
	}
	switch {
	case signedBy(k.authority.Public().(ed25519.PublicKey)):
		return key, nil
	case !k.secret:
		return nil, &fault{cause: OtherKey, text: "the peer has a cluster key and this host has none (set CLUSTER_KEY or the key file)"}
	case signedBy(publicAuthority):
		return nil, &fault{cause: OtherKey, text: "the peer has no cluster key and this host has one (set CLUSTER_KEY or the key file on the peer)"}
	default:
		return nil, &fault{cause: OtherKey, text: "the peer has a different cluster key (CLUSTER_KEY or the key file differs)"}
	}
}

// A cluster can rotate its secret while it is running. Hosts that were offline during the rotation have only the
// previous secret. For a limited time, known members may still connect with that secret, so that they can request the
// new one. Each end presents a certificate that the other end can verify. The dialer identifies its newest secret in
// the TLS server name (SNI), and then uses whichever secret the server chose.

// FormerSecret is a previous cluster secret that remains valid until the given time.
type FormerSecret struct {
	Secret []byte
	Until  time.Time
}

// ringKey contains the keys that are derived from one secret, and this host's certificate for that secret.
type ringKey struct {
	keys
	cert  tls.Certificate
	until time.Time // expiry time; zero if the key does not expire
}

// name returns an identifier for the secret that reveals nothing about it.
func (k ringKey) name() string {
	sum := sha256.Sum256(k.authority.Public().(ed25519.PublicKey))
	return fmt.Sprintf("%x.isthmus", sum[:8])
}

// ring contains the keys for all secrets, newest first.
type ring struct {
	all     []ringKey
	cluster Cluster // decides which hosts may use a former secret or the public one
}

func newRing(c Config) (r ring, err error) {
	r.cluster = c.Cluster
	for i, f := range append([]FormerSecret{{Secret: c.Secret}}, c.Former...) {
		k := ringKey{until: f.Until}
		if k.keys, err = deriveKeys(f.Secret); err == nil {
			k.cert, err = k.certify(c.Identity)
		}
		if err != nil {
			return r, err
		}
		if i > 0 && f.Until.IsZero() {
			continue // a former secret without an expiry time is never valid
		}
		r.all = append(r.all, k)
	}
	return r, nil
}

// valid returns the keys that have not expired.
func (r ring) valid() []ringKey {
	return slices.DeleteFunc(slices.Clone(r.all), func(k ringKey) bool { return !k.until.IsZero() && time.Now().After(k.until) })
}

// certificate returns the certificate for a peer whose newest secret has the given name. If the name is unknown, the
// peer's secret is newer or comes from a concurrent rotation. In both cases, the peer knows the oldest valid secret, so that
// one is used.
func (r ring) certificate(name string) tls.Certificate {
	all := r.valid()
	for _, k := range all {
		if k.name() == name {
			return k.cert
		}
	}
	return all[len(all)-1].cert
}

// verify checks a peer's certificate. It returns the peer's identity key, and the ring key that signed the certificate.
func (r ring) verify(state tls.ConnectionState) (ed25519.PublicKey, ringKey, error) {
	all := r.valid()
	key, err := all[0].verify(state)
	if err == nil && !all[0].secret && !r.cluster.Knows(cluster.HostIDOf(key)) {
		return nil, all[0], &fault{cause: OtherKey, text: "the peer is not a member, and a cluster without a key admits no new one; isthmus key rotate creates a key"}
	}
	if err == nil || causeOf(err) != OtherKey {
		return key, all[0], err
	}
	for _, k := range all[1:] {
		key, failed := k.verify(state)
		switch {
		case failed != nil:
		case r.cluster.Knows(cluster.HostIDOf(key)):
			return key, k, nil
		default:
			return nil, k, &fault{cause: OtherKey, text: "the cluster key has been replaced; isthmus invite --key prints the new key on a member"}
		}
	}
	return nil, all[0], err
}

// dialer returns the TLS configuration for an outgoing connection.
func (r ring) dialer(config *tls.Config) *tls.Config {
	config = config.Clone()
	config.ServerName = r.all[0].name()
	own := r.all[0].cert
	config.VerifyConnection = func(state tls.ConnectionState) error {
		_, by, err := r.verify(state)
		own = by.cert
		return err
	}
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &own, nil }
	return config
}

// UnknownKeys returns a channel with room for one host. It receives members that connect with a shared secret and name a secret
// that this host lacks, which is normally the result of a rotation that this host missed. The channel is for one reader.
func (t *Transport) UnknownKeys() <-chan cluster.HostID { return t.unknownKeys }

// noteUnknownKey examines an accepted connection after the peer has been authenticated.
func (t *Transport) noteUnknownKey(c *Conn) {
	name := c.ConnectionState().ServerName
	if name == "" || slices.ContainsFunc(t.ring.all, func(k ringKey) bool { return k.name() == name }) || !t.cluster.Knows(c.Peer()) {
		return
	}
	select {
	case t.unknownKeys <- c.Peer():
	default:
	}
}

// DatagramKeys returns the keys that authenticate individual datagrams, newest first. A datagram does not identify its
// sender, so the public secret ends as soon as the cluster has a real one.
func (t *Transport) DatagramKeys() (out [][]byte) {
	for _, k := range t.ring.valid() {
		if k.secret || !t.keys.secret {
			out = append(out, k.datagram)
		}
	}
	return out
}

// GossipKeys returns the 32-byte keys for membership packets, newest first, or nil if the cluster has no secret.
// Package gossip passes them to memberlist at startup, and removes a former key once it is no longer in the result.
func (t *Transport) GossipKeys() (out [][]byte) {
	for _, k := range t.ring.valid() {
		if k.secret {
			out = append(out, k.gossip)
		}
	}
	return out
}
