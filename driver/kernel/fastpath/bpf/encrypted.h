/*
 * The fast path for encrypted networks. This file is included by fastpath.c. For routed traffic, the WireGuard device
 * is treated like any other interface to remote hosts, except that it has no Ethernet header.
 *
 * The WireGuard device can process many TCP segments as one batch, but not if they are encapsulated. Packets between
 * two containers in an overlay are therefore sent through it "bare", that is, without the VXLAN and Ethernet headers.
 * The receiving host restores the Ethernet header. WireGuard itself rejects packets whose source address does not
 * belong to the sending host.
 *
 * Hosts negotiate this for each pair of containers. Once a host has seen frames in both directions on the kernel path,
 * it sets a flow label in the outer header of the frames that it sends on that path (the outer header is IPv6 between
 * the hosts, inside WireGuard). The label offers to accept bare packets for this pair, and indicates whether any have
 * arrived. The other host sends bare packets for as long as probes keep renewing the offer. A host without this
 * feature never sets the label.
 *
 *   is_inner_out, is_inner_in   attached to a VXLAN device whose tunnels run inside WireGuard
 *   is_wg_out, is_wg_in         attached to the WireGuard device
 */

/*
 * Values for the low bits of the flow label. Both mean that the host accepts bare packets; LABEL_RECEIVED also means
 * that it has recently received some.
 */
#define LABEL_ACCEPTS bpf_htons(0xba7e)
#define LABEL_RECEIVED bpf_htons(0xba7f)

#define RECENT (2 * VALID)
#define OFFER_TIME (4 * VALID)   /* how long an offer is honored; the other host may learn late that it has ended */
#define RETRY_TIME (100 * VALID) /* delay before trying again after bare packets did not arrive */

/* The addresses of a local and a remote container. IPv4 addresses are stored as ::ffff:a.b.c.d. */
struct pair {
	__u32 own[4], other[4];
} __attribute__((aligned(8)));

/* The state of a container pair. Each timestamp except tried is that of the latest packet that fits the description. */
struct pair_state {
	__u64 out;                           /* sent on the kernel path with an offer to accept bare packets */
	__u64 in;                            /* received on the kernel path */
	__u64 invited;                       /* received on the kernel path with an offer from the other host */
	__u64 got;                           /* received bare */
	__u64 tried;                         /* first packet sent bare since the other host last confirmed receipt; 0 if none */
	__u64 refused;                       /* received with a label showing that no bare packets had arrived */
	__u32 vxlan, wireguard;              /* interface indexes */
	__u8 own[ETH_ALEN], other[ETH_ALEN]; /* MAC addresses */
	__u16 probing;                       /* a probe is in flight */
	__u16 length;                        /* like length in struct flow */
};

/* The headers of a VXLAN packet inside WireGuard, up to and including the inner Ethernet header. */
struct inner {
	struct ipv6hdr ip;
	struct udphdr udp;
	__u32 flags, vni;
	struct ethhdr eth;
} __attribute__((packed));

/* An LPM trie key: either a prefix in the allowed IPs of a WireGuard peer, or the subnet of a network. */
struct block {
	__u32 bits;
	__u32 ip[4];
};

struct vtep {
	__u32 ip[4];
};

__u16 inner_port; /* UDP port of the tunnels inside WireGuard, in network byte order */

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 1 << 14);
	__type(key, struct pair);
	__type(value, struct pair_state);
} ways SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_LPM_TRIE);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, 1 << 20);
	__type(key, struct block);
	__type(value, struct vtep);
} blocks SEC(".maps");

struct { /* maps each subnet to the index of its VXLAN device */
	__uint(type, BPF_MAP_TYPE_LPM_TRIE);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, 1 << 16);
	__type(key, struct block);
	__type(value, __u32);
} subnets SEC(".maps");

static __always_inline int same_addr(const __u32 *a, const __u32 *b)
{
	return !((a[0] ^ b[0]) | (a[1] ^ b[1]) | (a[2] ^ b[2]) | (a[3] ^ b[3]));
}

/* Reports whether WireGuard routes an address to the host with the given VTEP. */
static __always_inline int owned_by_vtep(const __u32 *ip, struct in6_addr vtep)
{
	struct block b = { .bits = 128 };
	__u32 host[4];

	__builtin_memcpy(b.ip, ip, sizeof(b.ip));
	__builtin_memcpy(host, &vtep, sizeof(host));
	struct vtep *v = bpf_map_lookup_elem(&blocks, &b);

	return v && same_addr(v->ip, host);
}

/* Reports whether an address belongs to the network of the given VXLAN device. */
static __always_inline int in_network(const __u32 *ip, __u32 vxlan)
{
	struct block b = { .bits = 128 };

	__builtin_memcpy(b.ip, ip, sizeof(b.ip));
	__u32 *link = bpf_map_lookup_elem(&subnets, &b);

	return link && *link == vxlan;
}

/* Reads the source and destination addresses of an IP packet. Returns 0 if it cannot. */
static __always_inline int parse_addrs(void *packet, void *end, __u16 proto, __u32 *src, __u32 *dst)
{
	struct iphdr *ip = packet;
	struct ipv6hdr *ip6 = packet;

	if (proto == bpf_htons(ETH_P_IP)) {
		if ((void *)(ip + 1) > end)
			return 0;
		src[0] = src[1] = dst[0] = dst[1] = 0;
		src[2] = dst[2] = bpf_htonl(0xffff);
		src[3] = ip->saddr;
		dst[3] = ip->daddr;
		return 1;
	}
	if (proto != bpf_htons(ETH_P_IPV6) || (void *)(ip6 + 1) > end)
		return 0;
	__builtin_memcpy(src, &ip6->saddr, 16);
	__builtin_memcpy(dst, &ip6->daddr, 16);
	return 1;
}

static __always_inline __u32 hash_pair(struct pair *p) { return hash((void *)p, sizeof(*p) / 8); }

static __always_inline int same_mac(const void *a, const void *b)
{
	const __u16 *x = a, *y = b;

	return !((x[0] ^ y[0]) | (x[1] ^ y[1]) | (x[2] ^ y[2]));
}

/* Returns the state of a container pair if its VXLAN device and both MAC addresses match. */
static __always_inline struct pair_state *lookup_pair(struct pair *p, __u32 vxlan, const __u8 *own, const __u8 *other)
{
	struct pair_state *w = bpf_map_lookup_elem(&ways, p);

	return w && w->vxlan == vxlan && same_mac(w->own, own) && same_mac(w->other, other) ? w : 0;
}

/*
 * Like lookup_pair, but creates the state if there is no match. A bare packet is identified only by its IP addresses,
 * and a container can put any addresses into its frames. Addresses from another network are therefore rejected, and
 * existing state is not replaced while bare packets may still arrive for it.
 */
static __always_inline struct pair_state *get_or_create_pair(struct pair *p, __u32 vxlan, const __u8 *own, const __u8 *other)
{
	struct pair_state first = { .vxlan = vxlan }, *w = lookup_pair(p, vxlan, own, other);

	if (w)
		return w;
	w = bpf_map_lookup_elem(&ways, p);
	if ((w && bpf_ktime_get_coarse_ns() - w->out < OFFER_TIME) || !in_network(p->own, vxlan) || !in_network(p->other, vxlan))
		return 0;
	__builtin_memcpy(first.own, own, ETH_ALEN);
	__builtin_memcpy(first.other, other, ETH_ALEN);
	bpf_map_update_elem(&ways, p, &first, BPF_ANY);
	return bpf_map_lookup_elem(&ways, p);
}

SEC("tc")
int is_inner_out(struct __sk_buff *skb)
{
	struct pair p;

	skb->tc_index = 0;
	pull(skb, ETH_HLEN + sizeof(struct ipv6hdr));
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct ethhdr *eth = data;
	if ((void *)(eth + 1) > end || eth->h_dest[0] & 1 || skb->vlan_present || skb->mark ||
	    !parse_addrs(eth + 1, end, eth->h_proto, p.own, p.other))
		return NEXT;
	struct pair_state *w = lookup_pair(&p, skb->ifindex, eth->h_source, eth->h_dest);
	if (w && fits(skb, w->length)) {
		__u64 now = bpf_ktime_get_coarse_ns(), age = now - w->out;

		if (now - w->invited < VALID && (!w->refused || now - w->refused >= RETRY_TIME) && (age < PROBE || (age < VALID && w->probing))) {
			if (!w->tried)
				w->tried = now;
			count(OUT);
			return bpf_redirect(w->wireguard, 0); /* the redirect strips the Ethernet header */
		}
		w->probing = 1;
	}
	mark(skb, TUNNEL, hash_pair(&p));
	return NEXT;
}

/*
 * Learns from an outgoing VXLAN packet. If frames of the same pair have also been received recently, offers to accept
 * bare packets.
 */
SEC("tc")
int is_wg_out(struct __sk_buff *skb)
{
	struct inner *o = (void *)(long)skb->data;
	void *end = (void *)(long)skb->data_end;
	struct pair p;

	if ((skb->tc_index & KIND) != TUNNEL)
		return learn(skb, CONTAINER, 0);
	__u32 slot = skb->tc_index & SLOT;
	struct marked *m = bpf_map_lookup_elem(&marks, &slot);
	if (!m || (void *)(o + 1) > end || o->ip.nexthdr != IPPROTO_UDP || o->udp.dest != inner_port ||
	    !parse_addrs(o + 1, end, o->eth.h_proto, p.own, p.other) || m->hash != hash_pair(&p) || !owned_by_vtep(p.other, o->ip.daddr))
		return NEXT;
	struct pair_state *w = get_or_create_pair(&p, m->link, o->eth.h_source, o->eth.h_dest);
	__u64 now = bpf_ktime_get_coarse_ns();
	if (!w || now - w->in >= VALID)
		return NEXT;
	w->wireguard = skb->ifindex;
	w->length = inner_length(skb, offsetof(struct inner, eth));
	w->out = now;
	w->probing = 0;
	__u16 label = now - w->got < RECENT ? LABEL_RECEIVED : LABEL_ACCEPTS;
	bpf_skb_store_bytes(skb, offsetof(struct inner, ip.flow_lbl) + 1, &label, sizeof(label), 0);
	return NEXT;
}

/* Prepends an Ethernet header to a packet. */
static __always_inline int push_eth_header(struct __sk_buff *skb, const __u8 *dst, const __u8 *src)
{
	struct ethhdr eth = { .h_proto = protocol(skb) };

	__builtin_memcpy(eth.h_dest, dst, ETH_ALEN);
	__builtin_memcpy(eth.h_source, src, ETH_ALEN);
	return !bpf_skb_change_head(skb, ETH_HLEN, 0) && !bpf_skb_store_bytes(skb, 0, &eth, sizeof(eth), 0);
}

/*
 * Delivers a packet from WireGuard to its container. Unknown packets take the kernel path, where the firewall drops
 * bare packets of overlays.
 */
SEC("tc")
int is_wg_in(struct __sk_buff *skb)
{
	struct pair p;

	skb->tc_index = 0;
	pull(skb, sizeof(struct inner) + sizeof(struct ipv6hdr));
	struct inner *o = (void *)(long)skb->data;
	void *end = (void *)(long)skb->data_end;
	if (!parse_addrs(o, end, protocol(skb), p.other, p.own))
		return NEXT;
	struct pair_state *w = bpf_map_lookup_elem(&ways, &p);
	__u64 now = bpf_ktime_get_coarse_ns();
	if (w && now - w->out < OFFER_TIME) {
		w->got = now;
		__u32 to = w->vxlan;
		if (!push_eth_header(skb, w->own, w->other))
			return DROP;
		count(IN);
		return bpf_redirect(to, BPF_F_INGRESS);
	}
	if ((void *)(o + 1) <= end && protocol(skb) == bpf_htons(ETH_P_IPV6) && o->ip.nexthdr == IPPROTO_UDP && o->udp.dest == inner_port) {
		if (parse_addrs(o + 1, end, o->eth.h_proto, p.other, p.own) && owned_by_vtep(p.other, o->ip.saddr)) {
			struct marked *m = mark(skb, WIRE, hash_pair(&p));

			if (m)
				m->label = *(__u16 *)(o->ip.flow_lbl + 1);
		}
		return NEXT;
	}
	struct packet routed = {};
	struct flow *f = lookup_flow(skb, &routed, WIRE, 0);
	if (!f)
		return NEXT;
	if (!push_eth_header(skb, f->macs, f->macs + ETH_ALEN) || !forward(skb, f))
		return DROP;
	count(IN);
	return bpf_redirect_peer(f->to, 0);
}

/* Learns from a frame that the VXLAN device has decapsulated. */
SEC("tc")
int is_inner_in(struct __sk_buff *skb)
{
	struct ethhdr *eth = (void *)(long)skb->data;
	void *end = (void *)(long)skb->data_end;
	struct pair p;

	if ((skb->tc_index & KIND) != WIRE)
		return NEXT;
	__u32 slot = skb->tc_index & SLOT;
	struct marked *m = bpf_map_lookup_elem(&marks, &slot);
	skb->tc_index = 0;
	if (!m || (void *)(eth + 1) > end || eth->h_dest[0] & 1 || !parse_addrs(eth + 1, end, eth->h_proto, p.other, p.own) || m->hash != hash_pair(&p))
		return NEXT;
	struct pair_state *w = get_or_create_pair(&p, skb->ifindex, eth->h_dest, eth->h_source);
	if (!w)
		return NEXT;
	__u64 now = bpf_ktime_get_coarse_ns(), tried = w->tried ? now - w->tried : 0;
	w->in = now;
	w->invited = m->label == LABEL_ACCEPTS || m->label == LABEL_RECEIVED ? now : 0;
	if (m->label == LABEL_ACCEPTS && tried >= VALID && tried < RECENT)
		w->refused = now;
	if (m->label == LABEL_RECEIVED || tried >= VALID)
		w->tried = 0;
	return NEXT;
}
