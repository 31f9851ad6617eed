/*
 * Encrypted networks, a part of fastpath.c. What hosts route passes WireGuard's device as another wire, without frames.
 *
 * The device takes and gives many segments of TCP at once, but not if they are in a tunnel. So what two containers of an overlay
 * send each other enters it bare: without the VXLAN header and the frame's, which the other host puts before it again. WireGuard
 * itself refuses there what is from an address of somebody else.
 *
 * The plain path shows each host the frames of both directions. What this host sends by it then has a flow label in the outer
 * header (IPv6 between hosts, inside of WireGuard), which says that it takes bare packets of these two containers, and whether it
 * got any. The other one sends them as long as it hears so, from scouts. No host that lacks this says it.
 *
 *   is_inner_out, is_inner_in   at a VXLAN device whose tunnels are inside of WireGuard
 *   is_wg_out, is_wg_in         at WireGuard's device
 */

/* The low bits of a flow label: the host takes bare packets, and got some of late. */
#define TAKES bpf_htons(0xba7e)
#define GOT bpf_htons(0xba7f)

#define LATELY (2 * VALID)
#define BOUND (4 * VALID)   /* by an invitation: the other host may be late to hear that it is over */
#define AGAIN (100 * VALID) /* after bare packets did not arrive */

/* A container here, and one on another host. An IPv4 address is ::ffff:a.b.c.d. */
struct pair {
	__u32 own[4], other[4];
} __attribute__((aligned(8)));

/* Times are of the newest packet that did so, but for tried. */
struct way {
	__u64 out;     /* left by the plain path, and said that this host takes bare packets */
	__u64 in;      /* came by the plain path */
	__u64 invited; /* did so, and said that the other host takes them */
	__u64 got;     /* came bare */
	__u64 tried;   /* left bare, first since the other host said that it got some; 0: none did */
	__u64 refused; /* came from the other host, which had got none */
	__u32 vxlan, wireguard; /* links */
	__u8 own[ETH_ALEN], other[ETH_ALEN]; /* MACs */
	__u16 scouted; /* a scout is on its way */
	__u16 length;  /* as of struct flow */
};

/* What a VXLAN device puts before a frame, inside of WireGuard. */
struct inner {
	struct ipv6hdr ip;
	struct udphdr udp;
	__u32 flags, vni;
	struct ethhdr eth;
} __attribute__((packed));

/* Addresses: those that WireGuard takes from a host and sends to it, or those of a network. */
struct block {
	__u32 bits;
	__u32 ip[4];
};

struct vtep {
	__u32 ip[4];
};

__u16 inner_port; /* in network order, of tunnels inside of WireGuard */

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 1 << 14);
	__type(key, struct pair);
	__type(value, struct way);
} ways SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_LPM_TRIE);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, 1 << 20);
	__type(key, struct block);
	__type(value, struct vtep);
} blocks SEC(".maps");

struct { /* the VXLAN device of each */
	__uint(type, BPF_MAP_TYPE_LPM_TRIE);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, 1 << 16);
	__type(key, struct block);
	__type(value, __u32);
} subnets SEC(".maps");

static __always_inline int same(const __u32 *a, const __u32 *b)
{
	return !((a[0] ^ b[0]) | (a[1] ^ b[1]) | (a[2] ^ b[2]) | (a[3] ^ b[3]));
}

/* Reports whether WireGuard has an address at the host with a VTEP. */
static __always_inline int at(const __u32 *ip, struct in6_addr vtep)
{
	struct block b = { .bits = 128 };
	__u32 host[4];

	__builtin_memcpy(b.ip, ip, sizeof(b.ip));
	__builtin_memcpy(host, &vtep, sizeof(host));
	struct vtep *v = bpf_map_lookup_elem(&blocks, &b);

	return v && same(v->ip, host);
}

/* Reports whether an address is of the network that has a VXLAN device. */
static __always_inline int within(const __u32 *ip, __u32 vxlan)
{
	struct block b = { .bits = 128 };

	__builtin_memcpy(b.ip, ip, sizeof(b.ip));
	__u32 *link = bpf_map_lookup_elem(&subnets, &b);

	return link && *link == vxlan;
}

/* Reads the addresses of an IP packet. */
static __always_inline int addresses(void *packet, void *end, __u16 proto, __u32 *src, __u32 *dst)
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

/* Finds the way of a pair by a link, between two MACs. */
static __always_inline struct way *way_by(struct pair *p, __u32 vxlan, const __u8 *own, const __u8 *other)
{
	struct way *w = bpf_map_lookup_elem(&ways, p);

	return w && w->vxlan == vxlan && same_mac(w->own, own) && same_mac(w->other, other) ? w : 0;
}

/* Finds that, or begins it anew. A bare packet has nothing but its addresses, and a container may write any into its frames. So
 * those of another network have no way here, and a way stays whose packets may still come. */
static __always_inline struct way *begin(struct pair *p, __u32 vxlan, const __u8 *own, const __u8 *other)
{
	struct way first = { .vxlan = vxlan }, *w = way_by(p, vxlan, own, other);

	if (w)
		return w;
	w = bpf_map_lookup_elem(&ways, p);
	if ((w && bpf_ktime_get_coarse_ns() - w->out < BOUND) || !within(p->own, vxlan) || !within(p->other, vxlan))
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
	    !addresses(eth + 1, end, eth->h_proto, p.own, p.other))
		return NEXT;
	struct way *w = way_by(&p, skb->ifindex, eth->h_source, eth->h_dest);
	if (w && fits(skb, w->length)) {
		__u64 now = bpf_ktime_get_coarse_ns(), age = now - w->out;

		if (now - w->invited < VALID && (!w->refused || now - w->refused >= AGAIN) && (age < SCOUT || (age < VALID && w->scouted))) {
			if (!w->tried)
				w->tried = now;
			count(OUT);
			return bpf_redirect(w->wireguard, 0); /* which leaves the frame behind */
		}
		w->scouted = 1;
	}
	mark(skb, TUNNEL, hash_pair(&p));
	return NEXT;
}

/* Learns that a frame left in its tunnel, and invites the other host to send bare packets if those are known here. */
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
	    !addresses(o + 1, end, o->eth.h_proto, p.own, p.other) || m->hash != hash_pair(&p) || !at(p.other, o->ip.daddr))
		return NEXT;
	struct way *w = begin(&p, m->link, o->eth.h_source, o->eth.h_dest);
	__u64 now = bpf_ktime_get_coarse_ns();
	if (!w || now - w->in >= VALID)
		return NEXT;
	w->wireguard = skb->ifindex;
	w->length = inner_length(skb, offsetof(struct inner, eth));
	w->out = now;
	w->scouted = 0;
	__u16 label = now - w->got < LATELY ? GOT : TAKES;
	bpf_skb_store_bytes(skb, offsetof(struct inner, ip.flow_lbl) + 1, &label, sizeof(label), 0);
	return NEXT;
}

/* Puts a frame's header before a packet. */
static __always_inline int frame(struct __sk_buff *skb, const __u8 *dst, const __u8 *src)
{
	struct ethhdr eth = { .h_proto = protocol(skb) };

	__builtin_memcpy(eth.h_dest, dst, ETH_ALEN);
	__builtin_memcpy(eth.h_source, src, ETH_ALEN);
	return !bpf_skb_change_head(skb, ETH_HLEN, 0) && !bpf_skb_store_bytes(skb, 0, &eth, sizeof(eth), 0);
}

/* Gives a packet to its container. What is not known takes the plain path, where the firewall drops bare packets of overlays. */
SEC("tc")
int is_wg_in(struct __sk_buff *skb)
{
	struct pair p;

	skb->tc_index = 0;
	pull(skb, sizeof(struct inner) + sizeof(struct ipv6hdr));
	struct inner *o = (void *)(long)skb->data;
	void *end = (void *)(long)skb->data_end;
	if (!addresses(o, end, protocol(skb), p.other, p.own))
		return NEXT;
	struct way *w = bpf_map_lookup_elem(&ways, &p);
	__u64 now = bpf_ktime_get_coarse_ns();
	if (w && now - w->out < BOUND) {
		w->got = now;
		__u32 to = w->vxlan;
		if (!frame(skb, w->own, w->other))
			return DROP;
		count(IN);
		return bpf_redirect(to, BPF_F_INGRESS);
	}
	if ((void *)(o + 1) <= end && protocol(skb) == bpf_htons(ETH_P_IPV6) && o->ip.nexthdr == IPPROTO_UDP && o->udp.dest == inner_port) {
		if (addresses(o + 1, end, o->eth.h_proto, p.other, p.own) && at(p.other, o->ip.saddr)) {
			struct marked *m = mark(skb, WIRE, hash_pair(&p));

			if (m)
				m->label = *(__u16 *)(o->ip.flow_lbl + 1);
		}
		return NEXT;
	}
	struct packet routed = {};
	struct flow *f = way(skb, &routed, WIRE, 0);
	if (!f)
		return NEXT;
	if (!frame(skb, f->macs, f->macs + ETH_ALEN) || !forward(skb, f))
		return DROP;
	count(IN);
	return bpf_redirect_peer(f->to, 0);
}

/* Learns from a frame that came out of its tunnel. */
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
	if (!m || (void *)(eth + 1) > end || eth->h_dest[0] & 1 || !addresses(eth + 1, end, eth->h_proto, p.other, p.own) || m->hash != hash_pair(&p))
		return NEXT;
	struct way *w = begin(&p, skb->ifindex, eth->h_dest, eth->h_source);
	if (!w)
		return NEXT;
	__u64 now = bpf_ktime_get_coarse_ns(), tried = w->tried ? now - w->tried : 0;
	w->in = now;
	w->invited = m->label == TAKES || m->label == GOT ? now : 0;
	if (m->label == TAKES && tried >= VALID && tried < LATELY)
		w->refused = now;
	if (m->label == GOT || tried >= VALID)
		w->tried = 0;
	return NEXT;
}
