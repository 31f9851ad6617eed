/*
 * The fast path forwards packets between a container and the physical network, bypassing the host's network stack.
 *
 * The programs learn from the kernel path, that is, from the normal stack. They mark some packets as these enter the
 * stack, and observe them as they leave it. A flow moves to the fast path only after its packets have left the stack
 * unmodified in both directions. From then on, one packet of the flow is periodically sent through the stack again as
 * a probe. The host's firewall rules therefore decide about every flow, even if they change later, and the programs
 * need no configuration about addresses. Flows that the host translates, answers, marks or drops never leave the stack
 * unmodified, so they stay on the kernel path.
 *
 * Probes cannot detect rules that treat the packets of one flow differently, such as rate limits. The plugin checks
 * for such rules and detaches the programs if it finds one. The programs forward nothing unless the plugin is running.
 *
 *   is_veth_in, is_wire_in, is_vxlan_out   forward a packet, or mark it with its incoming interface
 *   is_veth_out, is_wire_out, is_vxlan_in  learn where marked packets leave the stack
 *
 * Uplinks can be stacked, as eth0.100 is on eth0, so one packet can pass the programs of several uplinks. Only the
 * uplink through which the host routes the packet may handle it. The programs therefore ignore frames with a VLAN tag,
 * and the first uplink that sees an outgoing packet removes its mark.
 *
 * Each program is named after the kind of interface and the tc hook, ingress (in) or egress (out), to which it is
 * attached. Any of them may be missing at any time. The programs for encrypted networks are in encrypted.h.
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

#define NEXT (-1) /* TCX_NEXT (same as TC_ACT_UNSPEC): continue with other programs, then the stack */
#define DROP 2    /* TC_ACT_SHOT */

#define DECAP_L4_UDP (1ULL << 10) /* BPF_F_ADJ_ROOM_DECAP_L4_UDP, which older headers lack */

#define VALID 600000000ULL /* ns for which a packet on the kernel path validates its flow; the maximum delay of a new rule */
#define PROBE (VALID / 2)  /* after this time, the next packet is sent through the stack as a probe */
#define SAMPLE_RATE 16     /* mark one in this many non-GSO packets of a new flow; short flows are not worth the overhead */
#define MIN_SAMPLES 4      /* marked packets after which a flow is worth the cost of updating conntrack */

#define MAX_IP_LENGTH 0xffff /* the limit of the length field in an IPv4 header; BIG TCP exceeds it */
#define FULL_SEGMENT 1200    /* a frame of at least this length is probably part of a bulk transfer */

#define FRAGMENT bpf_htons(0x3fff) /* frag_off bits: more fragments, and the fragment offset */
#define ECN 3                      /* ECN mask in tos, followed by its values (RFC 3168) */
#define ECT0 2
#define ECT1 1
#define CE 3

/*
 * A packet's mark is stored in skb->tc_index, which the stack preserves. It consists of the kind of the incoming
 * interface and a slot in the marks map.
 */
#define CONTAINER 0x4000
#define WIRE 0x8000
#define TUNNEL 0xc000
#define KIND 0xc000
#define SLOT 0x3fff

#define HEADERS (ETH_HLEN + sizeof(struct ipv6hdr) + sizeof(struct tcphdr))

/* Identifies one direction of a flow on one incoming interface. IPv4 addresses are stored as ::ffff:a.b.c.d. */
struct key {
	__u32 src[4], dst[4];
	__u16 sport, dport;
	__u32 by; /* incoming interface and protocol; see link_proto() */
} __attribute__((aligned(8)));

struct packet {
	struct key key;
	__u32 length; /* IP length, per segment for GSO; 0 if the packet must take the kernel path */
	__u8 ttl, tos;
	__u8 seq_top; /* TCP only: the top three bits of the sequence number */
	__u8 control; /* the packet may open or close a connection */
};

/* Identifies the remote VTEP, local VTEP, VNI and uplink of incoming VXLAN packets over IPv4. */
struct sender {
	__u32 vtep, own, vni;
	__u32 uplink; /* the firewall and the reverse-path filter can treat each uplink differently */
};

/* Describes a marked packet while it passes through the stack. */
struct marked {
	__u32 hash;           /* hash of the fields that must match when the packet leaves the stack */
	__u32 link;           /* incoming interface */
	struct sender sender; /* set for VXLAN packets */
	__u32 label;          /* flow label of a VXLAN packet inside WireGuard */
	__u32 flow;           /* see struct station */
};

struct flow {
	__u64 valid_from; /* when a packet last completed the kernel path */
	__u64 since;      /* when the first packet did; distinguishes the flow from earlier ones with the same key */
	__u64 requested;  /* when approval was last requested from the plugin */
	__u32 to;         /* outgoing interface: the uplink, or the host end of a container's veth */
	__u32 length;     /* length of the last packet on the kernel path; longer ones must take that path first */
	__u32 priority;
	__u8 macs[12]; /* destination and source MAC addresses of outgoing packets */
	__u8 tos, seq_top;
	__u8 open;    /* the flow is on the fast path */
	__u8 probing; /* a probe is in flight */
	__u8 seen;    /* number of marked packets seen before open was set */
};

/* A request to the plugin to approve a flow. */
struct approval_request {
	struct key key;
	__u64 since;
};

/*
 * Identifies the frames of one flow that a VXLAN device sends to one MAC address. Each flow has its own outer source
 * port, which must be learned, because it depends on the kernel version and on ip_local_port_range.
 */
struct station {
	__u32 device;
	__u32 flow; /* the kernel's hash of the flow */
	__u8 mac[6];
	__u16 pad;
} __attribute__((aligned(8)));

/* The outer headers that a VXLAN device adds to a frame, over IPv4. */
struct outer {
	struct ethhdr eth;
	struct iphdr ip;
	struct udphdr udp;
	__u32 flags, vni;
} __attribute__((packed));

struct tunnel {
	__u64 valid_from;
	__u32 to;
	__u32 length; /* like length in struct flow, for the inner packet */
	struct outer outer;
	__u16 id; /* outer IP ID of the next packet; the receiver's GRO merges only packets with consecutive IDs */
	__u32 pad;
};

/* The VXLAN device that receives the frames of a sender. */
struct device {
	__u64 valid_from;
	__u64 declined; /* when a packet last had to be left to the device */
	__u64 merged;   /* when a GSO packet last arrived */
	__u32 link;
	__u32 pad;
};

__u16 vxlan_port; /* in network byte order; 0 if there is no tunnel */
__u64 tended;     /* watchdog deadline, which the plugin keeps extending while it runs */
__u8 bridged;     /* an uplink is or was a bridge, or a VLAN on a bridge */
const volatile __u64 secret; /* hash seed; prevents containers from crafting hash collisions */
const volatile __u8 decap_gso; /* the kernel accepts DECAP_L4_UDP; the loader probes for it */

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 1 << 14); /* overridden by the loader */
	__type(key, struct key);
	__type(value, struct flow);
} flows SEC(".maps");

struct { /* flows for which the plugin has made conntrack tolerate missed packets; the value is flow.since */
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 1 << 14);
	__type(key, struct key);
	__type(value, __u64);
} eased SEC(".maps");

struct { /* requests to the plugin to add a flow to eased */
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, 1 << 16);
} wishes SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 1 << 13); /* overridden by the loader */
	__type(key, struct station);
	__type(value, struct tunnel);
} tunnels SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 1 << 13);
	__type(key, struct sender);
	__type(value, struct device);
} senders SEC(".maps");

struct { /* indexed by the slot in a packet's mark */
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, SLOT + 1);
	__type(key, __u32);
	__type(value, struct marked);
} marks SEC(".maps");

/*
 * A coarse filter in front of the flows map. seconds holds the time at which a fast path flow last completed the
 * kernel path, indexed by a cheap hash of the flow; 0 means never. newest is the latest of these times. Short
 * connections are never recorded, so their packets skip the map lookup, which costs as much as the rest of the
 * program.
 */
__u8 seconds[1 << 16], newest;

enum { OUT, IN, COUNTERS };

struct { /* number of packets forwarded in each direction */
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, COUNTERS);
	__type(key, __u32);
	__type(value, __u64);
} carried SEC(".maps");

static __always_inline void count(__u32 direction)
{
	__u64 *n = bpf_map_lookup_elem(&carried, &direction);

	if (n)
		(*n)++;
}

static __always_inline __u32 link_proto(__u32 link, __u8 proto) { return link << 8 | proto; }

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
	__u64 words[2] = { s->device | (__u64)s->flow << 32, *(__u32 *)s->mac | (__u64)*(__u16 *)(s->mac + 4) << 32 };

	return hash(words, 2);
}

/* Hashes a frame's MAC addresses and its sender. */
static __always_inline __u32 hash_frame(struct ethhdr *eth, struct sender *s)
{
	struct {
		__u8 macs[12];
		struct sender s;
		__u32 pad;
	} __attribute__((aligned(8))) frame = { .s = *s };

	__builtin_memcpy(frame.macs, eth, sizeof(frame.macs));
	return hash((void *)&frame, sizeof(frame) / 8);
}

/* Marks a packet, so that its route is learned when it leaves the stack. */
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

/* Without volatile, the compiler may first add the offset to the context pointer, which the verifier rejects. */
static __always_inline __u16 protocol(struct __sk_buff *skb) { return *(volatile __u32 *)&skb->protocol; }

/*
 * Parses the packet headers into p. link is the length of the link-layer header, either ETH_HLEN or 0. p->length stays
 * 0 for packets that must take the kernel path: fragments, truncated packets, packets with IP options or an expiring
 * TTL, and TCP segments with unusual flags.
 */
static __always_inline void parse_packet(struct __sk_buff *skb, struct packet *p, __u32 link)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct ethhdr *eth = data;
	struct iphdr *ip = data + link;
	struct ipv6hdr *ip6 = data + link;
	__u16 type;
	struct key *k = &p->key;
	struct udphdr *udp;
	__u32 headers, length;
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
		length = bpf_ntohs(ip->tot_len);
	} else if (type == bpf_htons(ETH_P_IPV6)) {
		if ((void *)(ip6 + 1) + sizeof(*udp) > end)
			return;
		__builtin_memcpy(k->src, &ip6->saddr, 16);
		__builtin_memcpy(k->dst, &ip6->daddr, 16);
		proto = ip6->nexthdr;
		p->tos = bpf_ntohs(*(__u16 *)ip6) >> 4;
		p->ttl = ip6->hop_limit;
		headers = sizeof(*ip6);
		length = sizeof(*ip6) + bpf_ntohs(ip6->payload_len);
	} else {
		return;
	}
	udp = (void *)ip + headers;
	if ((void *)(udp + 1) > end || p->ttl <= 1)
		return;
	k->sport = udp->source;
	k->dport = udp->dest;
	k->by = link_proto(skb->ifindex, proto);
	if (proto == IPPROTO_TCP) {
		struct tcphdr *tcp = (void *)udp;

		if ((void *)(tcp + 1) > end)
			return;
		if ((tcp_flag_word(tcp) & (TCP_FLAG_SYN | TCP_FLAG_FIN | TCP_FLAG_RST | TCP_FLAG_URG | TCP_FLAG_ACK)) != TCP_FLAG_ACK) {
			p->control = 1;
			return;
		}
		p->seq_top = *(__u8 *)&tcp->seq >> 5;
		headers += tcp->doff * 4;
	} else if (proto == IPPROTO_UDP) {
		headers += sizeof(*udp);
	} else {
		return;
	}
	if (skb->gso_size)
		p->length = skb->gso_size + headers;
	else if (length >= headers && link + length <= skb->len)
		p->length = length;
}

/*
 * Removes the padding of a short Ethernet frame, or any other trailer, as the IP stack does. The helper discards a
 * driver's checksum of the whole frame, so the receiver computes its own. Reports whether the packet can be forwarded.
 */
static __always_inline int trim(struct __sk_buff *skb, __u32 length)
{
	return skb->gso_size || skb->len == length || !bpf_skb_change_tail(skb, length, 0);
}

/*
 * Makes the headers directly accessible. Some drivers leave them outside the linear part of the skb. GSO packets are
 * left alone: GRO has already moved their headers, and a packet from rx-gro-list can no longer be segmented correctly
 * once bytes of its second segment have been pulled.
 */
static __always_inline void pull(struct __sk_buff *skb, __u32 headers)
{
	if ((void *)(long)skb->data + headers > (void *)(long)skb->data_end && skb->len >= headers && !skb->gso_size)
		bpf_skb_pull_data(skb, headers);
}

static __always_inline __u8 *activity_slot(struct key *k)
{
	__u32 h = (k->src[3] ^ k->dst[3] * 5 ^ ((__u32)k->sport << 16 | k->dport)) * 0x9e3779b1;

	return &seconds[h >> 16];
}

/* Records that a flow is on the fast path, or is about to be. */
static __always_inline void set_active(struct key *k, __u64 now) { *activity_slot(k) = newest = now >> 29 | 1; }

/* Reports whether a flow may be on the fast path. */
static __always_inline int maybe_active(struct key *k)
{
	__u8 at = *activity_slot(k);

	return at && (__u8)(newest - at) < 4;
}

/* Returns the reverse direction of a flow that leaves through the given interface. */
static __always_inline struct flow *reverse_flow(struct key *k, __u32 link)
{
	struct key reverse = { .sport = k->dport, .dport = k->sport, .by = link_proto(link, k->by) };

	__builtin_memcpy(reverse.src, k->dst, sizeof(reverse.src));
	__builtin_memcpy(reverse.dst, k->src, sizeof(reverse.dst));
	return bpf_map_lookup_elem(&flows, &reverse);
}

/* Resets a flow, so that it must be learned again. */
static __always_inline void reset_flow(struct flow *f)
{
	if (f)
		f->valid_from = f->open = 0;
}

/*
 * Returns the packet's flow if the packet can take the fast path. Otherwise, it returns NULL and may mark the packet
 * with kind, the kind of its incoming interface.
 */
static __always_inline struct flow *lookup_flow(struct __sk_buff *skb, struct packet *p, __u16 kind, __u32 link)
{
	skb->tc_index = 0;
	pull(skb, HEADERS);
	parse_packet(skb, p, link);
	if (!p->length && !p->control)
		return 0;
	struct flow *f = maybe_active(&p->key) ? bpf_map_lookup_elem(&flows, &p->key) : 0;

	if (p->control) { /* conntrack must see the following packets, which may belong to a new connection */
		if (f)
			reset_flow(reverse_flow(&p->key, f->to));
		reset_flow(f);
		return 0;
	}
	if (f && f->open) {
		if (p->length <= f->length && p->tos == f->tos && p->seq_top == f->seq_top) {
			__u64 age = bpf_ktime_get_coarse_ns() - f->valid_from;

			if (age < PROBE || (age < VALID && f->probing))
				return trim(skb, link + p->length) ? f : 0;
			f->probing = 1;
		}
	} else if (!skb->gso_size && bpf_get_prandom_u32() % SAMPLE_RATE) {
		return 0;
	}
	mark(skb, kind, hash_packet(p, p->ttl - 1)); /* forwarding decrements the TTL */
	return 0;
}

/* Rewrites the MAC addresses and decrements the TTL, as a router does. */
static __always_inline int forward(struct __sk_buff *skb, struct flow *f)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct ethhdr *eth = data;
	struct iphdr *ip = data + ETH_HLEN;

	if ((void *)(ip + 1) > end)
		return 0;
	__builtin_memcpy(data, f->macs, sizeof(f->macs));
	if (eth->h_proto == bpf_htons(ETH_P_IP)) {
		__u32 sum = ip->check + bpf_htons(0x0100); /* same as ip_decrease_ttl() */

		ip->check = sum + (sum >= 0xffff);
		ip->ttl--;
	} else {
		((struct ipv6hdr *)ip)->hop_limit--;
		bpf_csum_update(skb, (__u16)~bpf_htons(1)); /* some drivers supply a checksum of the whole packet; in IPv4, the header checksum compensates */
	}
	skb->priority = f->priority;
	return 1;
}

/* Asks the plugin to make conntrack tolerate missed packets in a flow. */
static __always_inline void request_approval(struct key *k, struct flow *f, __u64 now)
{
	struct approval_request w = { *k, f->since };

	f->requested = now;
	bpf_ringbuf_output(&wishes, &w, sizeof(w), 0);
}

/* Reports whether the plugin has approved a flow. If not, requests approval at most once per VALID. */
static __always_inline int check_approval(struct key *k, struct flow *f, __u64 now)
{
	__u64 *since = bpf_map_lookup_elem(&eased, k);

	if (since && *since == f->since)
		return 1;
	if (now - f->requested >= VALID)
		request_approval(k, f, now);
	return 0;
}

/* Learns a flow from a marked packet that leaves the kernel path, if it arrived on an interface of the given kind. */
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
	parse_packet(skb, &p, link);
	p.key.by = link_proto(m->link, p.key.by);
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
	if (f->to != skb->ifindex || now - f->valid_from >= VALID) {
		f->since = bpf_ktime_get_ns(); /* a connection may end within one tick of the coarse clock */
		f->requested = f->open = f->seen = 0;
	}
	if (f->tos != p.tos)
		f->open = f->seen = 0;
	if (f->requested && f->seq_top != p.seq_top) /* update conntrack before the sequence number it remembers appears to be ahead */
		request_approval(&p.key, f, now);
	f->length = p.length;
	f->to = skb->ifindex;
	f->tos = p.tos;
	f->seq_top = p.seq_top;
	f->priority = skb->priority;
	__builtin_memcpy(f->macs, data, sizeof(f->macs));
	f->probing = 0;
	f->valid_from = now;
	if (!f->open) {
		struct flow *reverse = reverse_flow(&p.key, skb->ifindex);

		f->open = reverse && now - reverse->valid_from < VALID && ++f->seen >= MIN_SAMPLES && check_approval(&p.key, f, now);
	}
	if (f->requested)
		set_active(&p.key, now);
	return NEXT;
}

SEC("tc")
int is_veth_in(struct __sk_buff *skb)
{
	struct packet p = {};
	struct flow *f = lookup_flow(skb, &p, CONTAINER, ETH_HLEN);

	if (!f || !forward(skb, f))
		return NEXT;
	count(OUT);
	return bpf_redirect(f->to, 0);
}

/* Reports whether a packet is an unfragmented VXLAN packet without IP options. */
static __always_inline int is_vxlan_packet(struct outer *o)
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

/* Reports whether a frame contains a TCP segment. */
static __always_inline int is_tcp(struct __sk_buff *skb, struct ethhdr *eth)
{
	struct iphdr *ip = (void *)(eth + 1);
	struct ipv6hdr *ip6 = (void *)(eth + 1);

	if ((void *)&ip->check > (void *)(long)skb->data_end)
		return 0;
	if (eth->h_proto == bpf_htons(ETH_P_IP))
		return ip->protocol == IPPROTO_TCP;
	return eth->h_proto == bpf_htons(ETH_P_IPV6) && ip6->nexthdr == IPPROTO_TCP;
}

/* Reports whether an incoming packet must be left to the VXLAN device. merging is true if the uplink merges segments. */
static __always_inline int needs_device(struct __sk_buff *skb, struct outer *o, int merging)
{
	struct ethhdr *eth = (void *)(o + 1);
	__u32 length = skb->len - ETH_HLEN;

	/* The frame is truncated, has a trailer, or is a BIG TCP packet. */
	if (bpf_ntohs(o->ip.tot_len) != length || bpf_ntohs(o->udp.len) != length - sizeof(o->ip))
		return 1;

	/* ECT(1) and CE in the outer header change the inner header (RFC 6040, section 4.2). */
	if (o->ip.tos & ECT1)
		return 1;

	if (skb->gso_size)
		return !can_decap_gso(skb, eth);

	/* The device has its own GRO, which saves more CPU time than the fast path does. */
	return !merging && skb->len >= FULL_SEGMENT && is_tcp(skb, eth);
}

/*
 * Decapsulates a frame, as the VXLAN device does. The device has its own queue, so after one packet was left to the
 * device, the next packets from the same sender follow it for a while. That keeps them in order.
 */
static __always_inline int decapsulate(struct __sk_buff *skb)
{
	struct outer *o = (void *)(long)skb->data;
	struct ethhdr *eth = (void *)(o + 1);

	skb->tc_index = 0;
	if ((void *)(eth + 1) > (void *)(long)skb->data_end || o->flags != bpf_htonl(0x08000000) || eth->h_dest[0] & 1)
		return NEXT;

	struct sender s = { .vtep = o->ip.saddr, .own = o->ip.daddr, .vni = o->vni, .uplink = skb->ifindex };
	struct device *d = bpf_map_lookup_elem(&senders, &s);
	__u64 now = bpf_ktime_get_coarse_ns();
	if (d) {
		if (skb->gso_size)
			d->merged = now;
		if (needs_device(skb, o, now < d->merged + PROBE)) {
			d->declined = now;
			return NEXT;
		}
		if (now < d->declined + PROBE)
			return NEXT;
	}

	if (!d || now - d->valid_from >= PROBE) {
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

/* Learns the VXLAN device for a sender from a frame that the device has decapsulated. */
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

	struct device d = {};
	struct device *known = bpf_map_lookup_elem(&senders, &s);
	if (known)
		d = *known;
	d.valid_from = bpf_ktime_get_coarse_ns();
	d.link = skb->ifindex;
	bpf_map_update_elem(&senders, &s, &d, BPF_ANY);
	return NEXT;
}

SEC("tc")
int is_wire_in(struct __sk_buff *skb)
{
	struct packet p = {};

	if (skb->pkt_type != 0 /* PACKET_HOST */ || skb->vlan_present)
		return NEXT;

	pull(skb, HEADERS);
	struct outer *o = (void *)(long)skb->data;
	if (vxlan_port && (void *)(o + 1) <= (void *)(long)skb->data_end && is_vxlan_packet(o))
		return decapsulate(skb);

	struct flow *f = lookup_flow(skb, &p, WIRE, ETH_HLEN);
	if (!f || !forward(skb, f))
		return NEXT;
	count(IN);

	/* With br_netfilter, the packet already has a conntrack entry of the host. A veth removes that entry, but on older
	 * kernels, bpf_redirect_peer passes it into the container, whose NAT and firewall rules would then use it. */
	if (bridged)
		return bpf_redirect(f->to, 0);
	return bpf_redirect_peer(f->to, 0);
}

SEC("tc")
int is_veth_out(struct __sk_buff *skb) { return learn(skb, WIRE, ETH_HLEN); }

/*
 * Returns the payload length of the Ethernet frame that starts at offset, per segment for GSO packets. Returns 0 if
 * the length is unknown, or if the frame is too long for an outer header.
 */
static __always_inline __u32 inner_length(struct __sk_buff *skb, __u32 offset)
{
	void *end = (void *)(long)skb->data_end;
	struct ethhdr *eth = (void *)(long)skb->data + offset;
	struct iphdr *ip = (void *)(eth + 1);
	__u32 headers = sizeof(*ip);

	if (skb->len - offset + sizeof(struct outer) - ETH_HLEN > MAX_IP_LENGTH)
		return 0;
	if (!skb->gso_size)
		return skb->len - offset - ETH_HLEN;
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

/* Reports whether a frame's payload is at most max_length, a length that is known to pass the kernel path. */
static __always_inline int fits(struct __sk_buff *skb, __u32 max_length)
{
	__u32 length = inner_length(skb, 0);

	return length && length <= max_length;
}

/*
 * Returns the ECN value for the outer header. It equals the inner one, except that the kernel does not copy CE
 * (INET_ECN_encapsulate).
 */
static __always_inline __u8 outer_ecn(struct ethhdr *eth)
{
	__u8 second = ((__u8 *)(eth + 1))[1], ecn = 0;

	if (eth->h_proto == bpf_htons(ETH_P_IP))
		ecn = second & ECN;
	else if (eth->h_proto == bpf_htons(ETH_P_IPV6))
		ecn = second >> 4 & ECN;
	return ecn == CE ? ECT0 : ecn;
}

/* Learns the outer headers that a VXLAN device adds to the frames of one flow. */
static __always_inline int learn_tunnel(struct __sk_buff *skb)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct outer *o = data;
	struct ethhdr *eth = data + sizeof(*o);
	__u32 slot = skb->tc_index & SLOT;
	struct marked *m = bpf_map_lookup_elem(&marks, &slot);

	if (!m || skb->mark || skb->vlan_present || (void *)(eth + 1) > end || !is_vxlan_packet(o))
		return NEXT;
	struct station s = { .device = m->link, .flow = m->flow };
	__builtin_memcpy(s.mac, eth->h_dest, 6);
	if (m->hash != hash_station(&s))
		return NEXT;

	struct tunnel t = {
		.valid_from = bpf_ktime_get_coarse_ns(),
		.to = skb->ifindex,
		.length = inner_length(skb, sizeof(*o)),
		.outer = *o,
		.id = bpf_get_prandom_u32(), /* continuing the kernel's sequence would repeat the IDs of other flows */
	};
	bpf_map_update_elem(&tunnels, &s, &t, BPF_ANY);
	return NEXT;
}

SEC("tc")
int is_wire_out(struct __sk_buff *skb)
{
	__u16 kind = skb->tc_index & KIND;

	if (!kind)
		return NEXT;

	if (kind == TUNNEL)
		learn_tunnel(skb);
	else
		learn(skb, CONTAINER, ETH_HLEN);
	skb->tc_index = 0;
	return NEXT;
}

/* Runs at the egress of a VXLAN device. Encapsulates a frame as the device would, and sends it directly. */
SEC("tc")
int is_vxlan_out(struct __sk_buff *skb)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct ethhdr *eth = data;
	__u32 flow = bpf_get_hash_recalc(skb);

	skb->tc_index = 0;
	if ((void *)(eth + 1) + sizeof(struct iphdr) > end || eth->h_dest[0] & 1 || skb->vlan_present || skb->mark)
		return NEXT;
	struct station s = { .device = skb->ifindex, .flow = flow };
	__builtin_memcpy(s.mac, eth->h_dest, 6);
	struct tunnel *t = bpf_map_lookup_elem(&tunnels, &s);
	if (!t || !fits(skb, t->length) || bpf_ktime_get_coarse_ns() - t->valid_from >= PROBE) {
		struct marked *m = mark(skb, TUNNEL, hash_station(&s));

		if (m)
			m->flow = flow;
		return NEXT;
	}

	struct {
		struct outer o;
		struct ethhdr eth;
	} __attribute__((packed)) head = { t->outer, *eth };
	__u32 to = t->to;
	__u8 tos = (head.o.ip.tos & ~ECN) | outer_ecn(eth);
	__u16 id = bpf_htons(t->id);
	t->id += skb->gso_size ? skb->gso_segs : 1;

	/* A forwarded packet from rx-gro-list has verified checksums. The kernel drops it if that state is reset. */
	__u64 flags = BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_NO_CSUM_RESET | BPF_F_ADJ_ROOM_ENCAP_L3_IPV4 |
		      BPF_F_ADJ_ROOM_ENCAP_L4_UDP | BPF_F_ADJ_ROOM_ENCAP_L2(ETH_HLEN) | BPF_F_ADJ_ROOM_ENCAP_L2_ETH;
	if (bpf_skb_adjust_room(skb, sizeof(head.o), BPF_ADJ_ROOM_MAC, flags))
		return NEXT;

	__u16 size = skb->len - ETH_HLEN;
	/* Update the learned header's checksum incrementally for the fields that change (RFC 1624). */
	__u32 sum = (__u16)~head.o.ip.check + (__u16)~head.o.ip.tot_len + (__u16)~head.o.ip.id + (__u16)~bpf_htons(head.o.ip.tos) +
		    bpf_htons(size) + id + bpf_htons(tos);
	sum = (sum & 0xffff) + (sum >> 16);
	sum = (sum & 0xffff) + (sum >> 16);
	head.o.ip.check = ~sum;
	head.o.ip.tos = tos;
	head.o.ip.id = id;
	head.o.ip.tot_len = bpf_htons(size);
	head.o.udp.len = bpf_htons(size - sizeof(head.o.ip));
	head.o.udp.check = 0;
	if (bpf_skb_store_bytes(skb, 0, &head, sizeof(head), 0))
		return DROP; /* the packet has been modified and is no longer a valid frame */
	count(OUT);
	return bpf_redirect(to, 0);
}

#include "encrypted.h"

char _license[] SEC("license") = "Apache-2.0"; /* none of the helpers used requires the GPL */
