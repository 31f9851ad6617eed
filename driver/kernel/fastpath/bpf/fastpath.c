/*
 * The fast path carries packets between a container and the wire, past the host's stack.
 *
 * The plain path, which is that stack, shows the way. A flow is carried only after its packets came out there as they went
 * in, in both directions, and every now and then one of them goes that way again, as a scout. So the host's rules decide
 * about each flow, those that change later too, and nobody has to tell these programs which address is where. What the host
 * translates, answers, marks or drops never comes out as it went in. What tells the packets of one flow apart, as a limit
 * does, no scout can find: the plugin looks for that, and takes the programs away. Without the plugin they carry nothing.
 *
 *   is_veth_in, is_wire_in, is_vxlan_out   carry a packet, or mark it with the link that it came by
 *   is_veth_out, is_wire_out, is_vxlan_in  learn where marked packets go
 *
 * They are named after the kind of link, and tc's ingress (in) or egress (out) of it. Any of them may be missing at any time.
 * Those of encrypted networks are in encrypted.h.
 */
#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/tcp.h>
#include <linux/udp.h>
#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

#define NEXT (-1) /* TCX_NEXT, which is TC_ACT_UNSPEC: other programs, then the stack */
#define DROP 2    /* TC_ACT_SHOT */

#define DECAP_L4_UDP (1ULL << 10) /* BPF_F_ADJ_ROOM_DECAP_L4_UDP, which older headers lack */

#define VALID 600000000ULL /* ns after a packet on the plain path; a new rule may have no effect for so long */
#define SCOUT (VALID / 2)  /* then the next packet is a scout */
#define RARELY 16          /* of so many small packets that are not carried yet, one is marked: short flows are not worth the trouble */
#define LASTING 4          /* so many marked packets make a flow worth the trouble of telling connection tracking */

#define FRAGMENT bpf_htons(0x3fff) /* of frag_off: more follow, or it is not the first */
#define ECN 3                      /* of tos, and its values (RFC 3168) */
#define ECT0 2
#define ECT1 1
#define CE 3

/* The mark of a packet is in skb->tc_index, which the stack leaves alone: the kind of link by which it came, and a slot. */
#define CONTAINER 0x4000
#define WIRE 0x8000
#define TUNNEL 0xc000
#define KIND 0xc000
#define SLOT 0x3fff

#define HEADERS (ETH_HLEN + sizeof(struct ipv6hdr) + sizeof(struct tcphdr))

/* What the packets of a flow have in common that come by one link. An IPv4 address is ::ffff:a.b.c.d. */
struct key {
	__u32 src[4], dst[4];
	__u16 sport, dport;
	__u32 by; /* see by() */
} __attribute__((aligned(8)));

struct packet {
	struct key key;
	__u32 length; /* of IP, of each segment if there are several; 0: only the plain path has what it needs */
	__u8 ttl, tos;
	__u8 lap;  /* of TCP: in which eighth of all numbers its sequence is */
	__u8 edge; /* it may begin or end a connection */
};

/* Who sends frames of which VXLAN network, over IPv4. */
struct sender {
	__u32 vtep, own, vni;
};

/* A packet that was marked. */
struct marked {
	__u32 hash; /* of what it has to be still when it comes out */
	__u32 link; /* by which it came */
	struct sender sender; /* of a frame in a tunnel */
	__u32 label; /* of the tunnel inside of WireGuard */
};

struct flow {
	__u64 shown;  /* when a packet last came out of the plain path */
	__u64 since;  /* when the first one did: that tells it from earlier flows with its key */
	__u64 asked;  /* when the plugin was, last */
	__u32 to;     /* link: the uplink, or the host's end of a container's veth */
	__u32 length; /* of the packet that came out last; longer ones have to show that they fit */
	__u32 priority;
	__u8 macs[12]; /* with which packets leave */
	__u8 tos, lap;
	__u8 open;    /* packets are carried */
	__u8 scouted; /* a scout is on its way */
	__u8 seen;    /* marked packets before it was open */
};

/* A flow that the plugin is asked to allow. */
struct wish {
	struct key key;
	__u64 since;
};

/* Frames that a VXLAN device sends to one MAC. */
struct station {
	__u32 device;
	__u8 mac[6];
	__u16 pad;
} __attribute__((aligned(4)));

/* What a VXLAN device puts before a frame, over IPv4. */
struct outer {
	struct ethhdr eth;
	struct iphdr ip;
	struct udphdr udp;
	__u32 flags, vni;
} __attribute__((packed));

#define PORTS (60999 - 32768) /* from which a VXLAN device takes its source port, if nobody changed that */

struct tunnel {
	__u64 shown;
	__u32 to;
	__u32 length; /* as of struct flow, of what is inside */
	struct outer outer;
	__u8 scouted;
	__u8 pad;
};

/* The device that takes the frames of a sender. */
struct device {
	__u64 shown, bulk; /* the second: when there last was a packet that it had to take itself */
	__u32 link;
	__u32 scouted;
};

__u16 vxlan_port; /* in network order; 0: there is no tunnel */
__u64 tended;     /* until when: the plugin puts that off as long as it runs */
const volatile __u64 secret; /* so that no container can make a packet with the hash of another one */
const volatile __u8 decap_gso; /* the kernel accepts DECAP_L4_UDP; the loader probes for it */

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 1 << 14); /* the loader says how many */
	__type(key, struct key);
	__type(value, struct flow);
} flows SEC(".maps");

struct { /* flows in which connection tracking minds no gaps, with their since; the plugin writes them */
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 1 << 14);
	__type(key, struct key);
	__type(value, __u64);
} eased SEC(".maps");

struct { /* those of which it has to be told so */
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, 1 << 16);
} wishes SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 1 << 13);
	__type(key, struct station);
	__type(value, struct tunnel);
} tunnels SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 1 << 13);
	__type(key, struct sender);
	__type(value, struct device);
} senders SEC(".maps");

struct { /* by slot */
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, SLOT + 1);
	__type(key, __u32);
	__type(value, struct marked);
} marks SEC(".maps");

/* In which second flows that are carried came out last, by a cheap hash of them, and in which any did; 0: never. Packets of short
 * connections are not among them, and so spared the look-up, which takes as long as all else here. */
__u8 seconds[1 << 16], newest;

enum { OUT, IN, COUNTERS };

struct { /* packets that were carried */
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, COUNTERS);
	__type(key, __u32);
	__type(value, __u64);
} carried SEC(".maps");

static __always_inline void count(__u32 way)
{
	__u64 *n = bpf_map_lookup_elem(&carried, &way);

	if (n)
		(*n)++;
}

static __always_inline __u32 by(__u32 link, __u8 proto) { return link << 8 | proto; }

static __always_inline __u32 hash(const __u64 *word, int words)
{
	__u64 h = secret;

#pragma unroll
	for (int i = 0; i < words; i++) {
		h = (h ^ word[i]) * 0x9e3779b97f4a7c15ULL;
		h ^= h >> 29;
	}
	return h >> 32;
}

static __always_inline __u32 hash_packet(struct packet *p, __u8 ttl)
{
	return hash((void *)&p->key, sizeof(p->key) / 8) ^ (ttl << 8 | p->tos);
}

static __always_inline __u32 hash_station(struct station *s)
{
	__u64 words[2] = { s->device, *(__u32 *)s->mac | (__u64)*(__u16 *)(s->mac + 4) << 32 };

	return hash(words, 2);
}

/* A frame, by its MACs and its sender. */
static __always_inline __u32 hash_frame(struct ethhdr *eth, struct sender *s)
{
	struct {
		__u8 macs[12];
		struct sender s;
	} frame = { .s = *s };

	__builtin_memcpy(frame.macs, eth, sizeof(frame.macs));
	return hash((void *)&frame, sizeof(frame) / 8);
}

/* Marks a packet, so that its way is learnt when it comes out. */
static __always_inline struct marked *mark(struct __sk_buff *skb, __u16 kind, __u32 hash)
{
	if (bpf_ktime_get_coarse_ns() > tended)
		return 0;
	__u32 slot = bpf_get_prandom_u32() & SLOT;
	struct marked *m = bpf_map_lookup_elem(&marks, &slot);

	if (m) {
		m->hash = hash;
		m->link = skb->ifindex;
		skb->tc_index = kind | slot;
	}
	return m;
}

/* Compilers would else add to the pointer first, which the kernel refuses. */
static __always_inline __u16 protocol(struct __sk_buff *skb) { return *(volatile __u32 *)&skb->protocol; }

/* Reads what matters of a packet, behind so many bytes of the link's header: ETH_HLEN or none. The plain path has to have
 * fragments, options, packets at their last hop, and segments with other flags than the usual ones. */
static __always_inline void read(struct __sk_buff *skb, struct packet *p, __u32 link)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct ethhdr *eth = data;
	struct iphdr *ip = data + link;
	struct ipv6hdr *ip6 = data + link;
	__u16 type;
	struct key *k = &p->key;
	struct udphdr *udp;
	__u32 headers;
	__u8 proto;

	if ((void *)(ip + 1) + sizeof(*udp) > end || skb->vlan_present)
		return;
	type = link ? eth->h_proto : protocol(skb);
	if (type == bpf_htons(ETH_P_IP)) {
		if (*(__u8 *)ip != 0x45 || ip->frag_off & FRAGMENT)
			return;
		k->src[2] = k->dst[2] = bpf_htonl(0xffff);
		k->src[3] = ip->saddr;
		k->dst[3] = ip->daddr;
		proto = ip->protocol;
		p->tos = ip->tos;
		p->ttl = ip->ttl;
		headers = sizeof(*ip);
	} else if (type == bpf_htons(ETH_P_IPV6)) {
		if ((void *)(ip6 + 1) + sizeof(*udp) > end)
			return;
		__builtin_memcpy(k->src, &ip6->saddr, 16);
		__builtin_memcpy(k->dst, &ip6->daddr, 16);
		proto = ip6->nexthdr;
		p->tos = bpf_ntohs(*(__u16 *)ip6) >> 4;
		p->ttl = ip6->hop_limit;
		headers = sizeof(*ip6);
	} else {
		return;
	}
	udp = (void *)ip + headers;
	if ((void *)(udp + 1) > end || p->ttl <= 1)
		return;
	k->sport = udp->source;
	k->dport = udp->dest;
	k->by = by(skb->ifindex, proto);
	if (proto == IPPROTO_TCP) {
		struct tcphdr *tcp = (void *)udp;

		if ((void *)(tcp + 1) > end)
			return;
		if ((tcp_flag_word(tcp) & (TCP_FLAG_SYN | TCP_FLAG_FIN | TCP_FLAG_RST | TCP_FLAG_URG | TCP_FLAG_ACK)) != TCP_FLAG_ACK) {
			p->edge = 1;
			return;
		}
		p->lap = *(__u8 *)&tcp->seq >> 5;
		headers += tcp->doff * 4;
	} else if (proto == IPPROTO_UDP) {
		headers += sizeof(*udp);
	} else {
		return;
	}
	p->length = skb->gso_size ? skb->gso_size + headers : skb->len - link;
}

/* Some drivers leave the headers where a program does not see them. */
static __always_inline void pull(struct __sk_buff *skb, __u32 headers)
{
	if ((void *)(long)skb->data + headers > (void *)(long)skb->data_end && skb->len >= headers)
		bpf_skb_pull_data(skb, headers);
}

static __always_inline __u8 *second(struct key *k)
{
	__u32 h = (k->src[3] ^ k->dst[3] * 5 ^ ((__u32)k->sport << 16 | k->dport)) * 0x9e3779b1;

	return &seconds[h >> 16];
}

/* Notes that a flow is carried, or is about to be. */
static __always_inline void note(struct key *k, __u64 now) { *second(k) = newest = now >> 29 | 1; }

/* Reports whether a flow may be. */
static __always_inline int noted(struct key *k)
{
	__u8 at = *second(k);

	return at && (__u8)(newest - at) < 4;
}

/* Finds the answers of a flow that leaves by a link. */
static __always_inline struct flow *answers(struct key *k, __u32 link)
{
	struct key back = { .sport = k->dport, .dport = k->sport, .by = by(link, k->by) };

	__builtin_memcpy(back.src, k->dst, sizeof(back.src));
	__builtin_memcpy(back.dst, k->src, sizeof(back.dst));
	return bpf_map_lookup_elem(&flows, &back);
}

/* Has a flow begin anew. */
static __always_inline void forget(struct flow *f)
{
	if (f)
		f->shown = f->open = 0;
}

/* Finds the way of a packet that came by a link of a kind, if it is to be carried. */
static __always_inline struct flow *way(struct __sk_buff *skb, struct packet *p, __u16 kind, __u32 link)
{
	skb->tc_index = 0;
	pull(skb, HEADERS);
	read(skb, p, link);
	if (!p->length && !p->edge)
		return 0;
	struct flow *f = noted(&p->key) ? bpf_map_lookup_elem(&flows, &p->key) : 0;

	if (p->edge) { /* connection tracking has to see what follows, which may be another connection */
		if (f)
			forget(answers(&p->key, f->to));
		forget(f);
		return 0;
	}
	if (f && f->open) {
		if (p->length <= f->length && p->tos == f->tos && p->lap == f->lap) {
			__u64 age = bpf_ktime_get_coarse_ns() - f->shown;

			if (age < SCOUT || (age < VALID && f->scouted))
				return f;
			f->scouted = 1;
		}
	} else if (!skb->gso_size && bpf_get_prandom_u32() % RARELY) {
		return 0;
	}
	mark(skb, kind, hash_packet(p, p->ttl - 1)); /* a router takes one hop off */
	return 0;
}

/* Changes a packet as a router does. */
static __always_inline int forward(struct __sk_buff *skb, struct flow *f)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct ethhdr *eth = data;
	struct iphdr *ip = data + ETH_HLEN;

	if ((void *)(ip + 1) > end)
		return 0;
	__builtin_memcpy(data, f->macs, sizeof(f->macs));
	if (eth->h_proto == bpf_htons(ETH_P_IP)) {
		__u32 sum = ip->check + bpf_htons(0x0100); /* as ip_decrease_ttl() */

		ip->check = sum + (sum >= 0xffff);
		ip->ttl--;
	} else {
		((struct ipv6hdr *)ip)->hop_limit--;
		bpf_csum_update(skb, (__u16)~bpf_htons(1)); /* of the whole packet, which some drivers have; IPv4 has a sum that keeps it */
	}
	skb->priority = f->priority;
	return 1;
}

/* Asks the plugin to have connection tracking mind no gaps in a flow. */
static __always_inline void ask(struct key *k, struct flow *f, __u64 now)
{
	struct wish w = { *k, f->since };

	f->asked = now;
	bpf_ringbuf_output(&wishes, &w, sizeof(w), 0);
}

/* Reports whether it did. */
static __always_inline int allowed(struct key *k, struct flow *f, __u64 now)
{
	__u64 *since = bpf_map_lookup_elem(&eased, k);

	if (since && *since == f->since)
		return 1;
	if (now - f->asked >= VALID)
		ask(k, f, now);
	return 0;
}

/* Learns from a packet that comes out of the plain path, if it came by a link of that kind. */
static __always_inline int learn(struct __sk_buff *skb, __u16 kind, __u32 link)
{
	if ((skb->tc_index & KIND) != kind || skb->mark)
		return NEXT;
	struct packet p = {};
	struct flow first = {};
	__u32 slot = skb->tc_index & SLOT;
	struct marked *m = bpf_map_lookup_elem(&marks, &slot);
	if (!m)
		return NEXT;
	read(skb, &p, link);
	p.key.by = by(m->link, p.key.by);
	void *data = (void *)(long)skb->data;
	if (!p.length || data + ETH_HLEN > (void *)(long)skb->data_end || m->hash != hash_packet(&p, p.ttl))
		return NEXT;
	struct flow *f = bpf_map_lookup_elem(&flows, &p.key);
	if (!f) {
		bpf_map_update_elem(&flows, &p.key, &first, BPF_ANY);
		f = bpf_map_lookup_elem(&flows, &p.key);
		if (!f)
			return NEXT;
	}
	__u64 now = bpf_ktime_get_coarse_ns();
	if (f->to != skb->ifindex || now - f->shown >= VALID) {
		f->since = bpf_ktime_get_ns(); /* a connection may end within one tick of the coarse clock */
		f->asked = f->open = f->seen = 0;
	}
	if (f->tos != p.tos)
		f->open = f->seen = 0;
	if (f->asked && f->lap != p.lap) /* before what connection tracking remembers of the sequence seems to lie ahead */
		ask(&p.key, f, now);
	f->length = p.length;
	f->to = skb->ifindex;
	f->tos = p.tos;
	f->lap = p.lap;
	f->priority = skb->priority;
	__builtin_memcpy(f->macs, data, sizeof(f->macs));
	f->scouted = 0;
	f->shown = now;
	if (!f->open) {
		struct flow *back = answers(&p.key, skb->ifindex);

		f->open = back && now - back->shown < VALID && ++f->seen >= LASTING && allowed(&p.key, f, now);
	}
	if (f->asked)
		note(&p.key, now);
	return NEXT;
}

SEC("tc")
int is_veth_in(struct __sk_buff *skb)
{
	struct packet p = {};
	struct flow *f = way(skb, &p, CONTAINER, ETH_HLEN);

	if (!f || !forward(skb, f))
		return NEXT;
	count(OUT);
	return bpf_redirect(f->to, 0);
}

/* Reports whether a packet is all of one of a tunnel, without options. */
static __always_inline int tunnelled(struct outer *o)
{
	return o->udp.dest == vxlan_port && o->ip.protocol == IPPROTO_UDP && o->eth.h_proto == bpf_htons(ETH_P_IP) &&
	       *(__u8 *)&o->ip == 0x45 && !(o->ip.frag_off & FRAGMENT);
}

/* Reports whether a GSO packet of a tunnel can be decapsulated here. The kernel must be able to clear the tunnel's GSO flags, or
 * a link to which a container forwards the packet would treat it as encapsulated. The packet must also contain exactly one TCP
 * packet: if the outer UDP datagram is the segmented one, each segment is a frame of its own. */
static __always_inline int can_decap_gso(struct __sk_buff *skb, struct ethhdr *eth)
{
	struct iphdr *ip = (void *)(eth + 1);
	struct ipv6hdr *ip6 = (void *)(eth + 1);
	__u32 length = skb->len - sizeof(struct outer) - ETH_HLEN;

	if (!decap_gso || (void *)(ip6 + 1) > (void *)(long)skb->data_end)
		return 0;
	if (eth->h_proto == bpf_htons(ETH_P_IP))
		return ip->protocol == IPPROTO_TCP && bpf_ntohs(ip->tot_len) == length;
	return eth->h_proto == bpf_htons(ETH_P_IPV6) && ip6->nexthdr == IPPROTO_TCP && bpf_ntohs(ip6->payload_len) + sizeof(*ip6) == length;
}

/* Decapsulates a frame, as the VXLAN device does. Two kinds of packets are left to the device: GSO packets that cannot be
 * decapsulated here, and packets whose outer ECN field changes the inner one, ECT(1) and CE (RFC 6040, section 4.2). The packets
 * that follow them from the same sender also go to the device for a while, which keeps them in order. */
static __always_inline int unwrap(struct __sk_buff *skb)
{
	struct outer *o = (void *)(long)skb->data;
	struct ethhdr *eth = (void *)(o + 1);

	skb->tc_index = 0;
	if ((void *)(eth + 1) > (void *)(long)skb->data_end || o->flags != bpf_htonl(0x08000000) || eth->h_dest[0] & 1)
		return NEXT;
	struct sender s = { .vtep = o->ip.saddr, .own = o->ip.daddr, .vni = o->vni };
	struct device *d = bpf_map_lookup_elem(&senders, &s);
	__u64 now = bpf_ktime_get_coarse_ns(), age = d ? now - d->shown : VALID;
	if ((skb->gso_size && !can_decap_gso(skb, eth)) || o->ip.tos & ECT1) {
		if (d)
			d->bulk = now;
		return NEXT;
	}
	if (d && now - d->bulk < SCOUT)
		return NEXT;
	if (age >= VALID || (age >= SCOUT && !d->scouted)) {
		if (d)
			d->scouted = 1;
		struct marked *m = mark(skb, WIRE, hash_frame(eth, &s));
		if (m)
			m->sender = s;
		return NEXT;
	}
	__u32 to = d->link;
	struct ethhdr inner = *eth;
	if (skb->gso_size) {
		/* The segments keep their size. GRO has verified their checksums, and the merged packet has no valid one. */
		__u64 flags = BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_NO_CSUM_RESET;

		/* Do not merge these two steps. The transport header may point at the outer UDP header, and kernels without commit
		 * a9d08fe60fa7 move it only if it equals the network header, which the first step achieves. A single step would
		 * leave it in front of the packet, where qdisc_pkt_len_segs_init() can crash on it. */
		if (bpf_skb_adjust_room(skb, -(__s32)sizeof(o->ip), BPF_ADJ_ROOM_MAC, flags))
			return NEXT;
		if (bpf_skb_adjust_room(skb, -(__s32)(sizeof(*o) - sizeof(o->ip)), BPF_ADJ_ROOM_MAC, flags | DECAP_L4_UDP))
			return DROP;
	} else if (bpf_skb_adjust_room(skb, -(__s32)sizeof(*o), BPF_ADJ_ROOM_MAC, 0)) {
		return NEXT;
	}
	if (bpf_skb_store_bytes(skb, 0, &inner, sizeof(inner), 0))
		return DROP;
	count(IN);
	return bpf_redirect(to, BPF_F_INGRESS);
}

/* Learns from a frame that a VXLAN device took out of its tunnel. */
SEC("tc")
int is_vxlan_in(struct __sk_buff *skb)
{
	if ((skb->tc_index & KIND) != WIRE)
		return NEXT;
	__u32 slot = skb->tc_index & SLOT;
	struct marked *m = bpf_map_lookup_elem(&marks, &slot);
	struct ethhdr *eth = (void *)(long)skb->data;

	skb->tc_index = 0;
	if (!m || skb->mark || (void *)(eth + 1) > (void *)(long)skb->data_end)
		return NEXT;
	struct sender s = m->sender;
	if (m->hash != hash_frame(eth, &s))
		return NEXT;
	struct device d = { .shown = bpf_ktime_get_coarse_ns(), .link = skb->ifindex };
	bpf_map_update_elem(&senders, &s, &d, BPF_ANY);
	return NEXT;
}

SEC("tc")
int is_wire_in(struct __sk_buff *skb)
{
	struct packet p = {};
	struct outer *o = (void *)(long)skb->data;

	if (skb->pkt_type != 0) /* PACKET_HOST */
		return NEXT;
	if (vxlan_port && (void *)(o + 1) <= (void *)(long)skb->data_end && tunnelled(o))
		return unwrap(skb);
	struct flow *f = way(skb, &p, WIRE, ETH_HLEN);
	if (!f || !forward(skb, f))
		return NEXT;
	count(IN);
	return bpf_redirect_peer(f->to, 0);
}

SEC("tc")
int is_veth_out(struct __sk_buff *skb) { return learn(skb, WIRE, ETH_HLEN); }

/* The length of what a frame has behind its header, of each segment if there are several; 0: unknown. So many bytes are before it. */
static __always_inline __u32 inner_length(struct __sk_buff *skb, __u32 before)
{
	void *end = (void *)(long)skb->data_end;
	struct ethhdr *eth = (void *)(long)skb->data + before;
	struct iphdr *ip = (void *)(eth + 1);
	__u32 headers = sizeof(*ip);

	if (!skb->gso_size)
		return skb->len - before - ETH_HLEN;
	if ((void *)(ip + 1) > end)
		return 0;
	__u8 proto = ip->protocol;
	if (eth->h_proto == bpf_htons(ETH_P_IPV6)) {
		proto = ((struct ipv6hdr *)ip)->nexthdr;
		headers = sizeof(struct ipv6hdr);
	} else if (eth->h_proto != bpf_htons(ETH_P_IP) || *(__u8 *)ip != 0x45) {
		return 0;
	}
	if (proto == IPPROTO_UDP)
		return skb->gso_size + headers + sizeof(struct udphdr);
	struct tcphdr *tcp = (void *)ip + headers;
	if (proto != IPPROTO_TCP || (void *)(tcp + 1) > end)
		return 0;
	return skb->gso_size + headers + tcp->doff * 4;
}

/* Reports whether a frame is no longer than one that passed. */
static __always_inline int fits(struct __sk_buff *skb, __u32 passed)
{
	__u32 length = inner_length(skb, 0);

	return length && length <= passed;
}

/* The ECN of a tunnel's packet is that of the one inside, but for CE, which the kernel does not copy (INET_ECN_encapsulate). */
static __always_inline __u8 outer_ecn(struct ethhdr *eth)
{
	__u8 second = ((__u8 *)(eth + 1))[1], ecn = 0;

	if (eth->h_proto == bpf_htons(ETH_P_IP))
		ecn = second & ECN;
	else if (eth->h_proto == bpf_htons(ETH_P_IPV6))
		ecn = second >> 4 & ECN;
	return ecn == CE ? ECT0 : ecn;
}

/* Learns what a VXLAN device puts before the frames to a MAC. */
static __always_inline int learn_tunnel(struct __sk_buff *skb)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct outer *o = data;
	struct ethhdr *eth = data + sizeof(*o);
	__u32 slot = skb->tc_index & SLOT;
	struct marked *m = bpf_map_lookup_elem(&marks, &slot);

	if (!m || skb->mark || (void *)(eth + 1) > end || !tunnelled(o))
		return NEXT;
	struct station s = { .device = m->link };
	__builtin_memcpy(s.mac, eth->h_dest, 6);
	if (m->hash != hash_station(&s))
		return NEXT;
	struct tunnel t = { .shown = bpf_ktime_get_coarse_ns(), .to = skb->ifindex, .outer = *o, .length = inner_length(skb, sizeof(*o)) };
	bpf_map_update_elem(&tunnels, &s, &t, BPF_ANY);
	return NEXT;
}

SEC("tc")
int is_wire_out(struct __sk_buff *skb)
{
	return (skb->tc_index & KIND) == TUNNEL ? learn_tunnel(skb) : learn(skb, CONTAINER, ETH_HLEN);
}

/* At a VXLAN device: puts before a frame what the device would, and sends it. */
SEC("tc")
int is_vxlan_out(struct __sk_buff *skb)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct ethhdr *eth = data;
	__u32 flow = bpf_get_hash_recalc(skb);

	skb->tc_index = 0;
	if ((void *)(eth + 1) + sizeof(struct iphdr) > end || eth->h_dest[0] & 1 || skb->vlan_present || skb->mark)
		return NEXT;
	struct station s = { .device = skb->ifindex };
	__builtin_memcpy(s.mac, eth->h_dest, 6);
	struct tunnel *t = bpf_map_lookup_elem(&tunnels, &s);
	__u64 age = t ? bpf_ktime_get_coarse_ns() - t->shown : VALID;
	if (!t || !fits(skb, t->length) || age >= VALID || (age >= SCOUT && !t->scouted)) {
		if (t && fits(skb, t->length))
			t->scouted = 1;
		mark(skb, TUNNEL, hash_station(&s));
		return NEXT;
	}
	struct {
		struct outer o;
		struct ethhdr eth;
	} __attribute__((packed)) head = { t->outer, *eth };
	__u32 to = t->to;
	__u8 tos = (head.o.ip.tos & ~ECN) | outer_ecn(eth);
	if (bpf_skb_adjust_room(skb, sizeof(head.o), BPF_ADJ_ROOM_MAC, BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_ENCAP_L3_IPV4 |
				BPF_F_ADJ_ROOM_ENCAP_L4_UDP | BPF_F_ADJ_ROOM_ENCAP_L2(ETH_HLEN) | BPF_F_ADJ_ROOM_ENCAP_L2_ETH))
		return NEXT;
	__u16 size = skb->len - ETH_HLEN, id = bpf_get_prandom_u32();
	/* The sum of the header that was learnt, without what changes in it (RFC 1624). */
	__u32 sum = (__u16)~head.o.ip.check + (__u16)~head.o.ip.tot_len + (__u16)~head.o.ip.id + (__u16)~bpf_htons(head.o.ip.tos) +
		    bpf_htons(size) + id + bpf_htons(tos);
	sum = (sum & 0xffff) + (sum >> 16);
	sum = (sum & 0xffff) + (sum >> 16);
	head.o.ip.check = ~sum;
	head.o.ip.tos = tos;
	head.o.ip.id = id;
	head.o.ip.tot_len = bpf_htons(size);
	head.o.udp.source = bpf_htons(32768 + (__u16)((__u64)(flow ^ flow << 16) * PORTS >> 32)); /* as udp_flow_src_port() */
	head.o.udp.len = bpf_htons(size - sizeof(head.o.ip));
	head.o.udp.check = 0;
	if (bpf_skb_store_bytes(skb, 0, &head, sizeof(head), 0))
		return DROP; /* it is no frame any more */
	count(OUT);
	return bpf_redirect(to, 0);
}

#include "encrypted.h"

char _license[] SEC("license") = "Apache-2.0"; /* no helper asks for more */
