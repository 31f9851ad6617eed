// The response of /status.json. It mirrors Overview in compose.go, which documents the fields.

interface Overview {
  host: string
  version: string
  cluster: string
  encrypted: boolean
  voters: { voters: number, needed: number, reachable: number }
  told: number
  asking?: boolean
  problems: Problem[]
  hidden?: number
  hosts: Host[]
  ways: string[]
  networks: Network[]
  endpoints: Endpoint[]
  found: number
  events: PastEvent[]
}

interface Problem {
  cause: string, remedy?: string, on: number[], about?: number[], network?: number
  code?: string, level?: string, since?: string, because?: string, behind?: number
  run?: string, runOn?: string[], harm?: string, otherwise?: number[]
}

interface Host {
  id: string, name: string, address: string, state: string, since: string, mtu: number, version: string, containers: number, first?: string[]
}

interface Network {
  name?: string, subnets: string, mode: string, mtu?: number, hosts: number, size: number, leased: number, used: number, encrypted: boolean
  removed?: boolean, services?: Service[], options?: Record<string, string>
}

interface Service {
  name: string, addresses: string[], backends: Backend[], omitted?: Backend[]
}

interface Backend {
  name: string, ipv4?: string, ipv6?: string, state?: string
}

interface Endpoint {
  name?: string, names?: string[] | null, address?: string, address6?: string, host: number, network: number, waiting?: boolean
}

interface PastEvent {
  time: string, kind: string, level?: string, host?: string, network?: string, text: string
  code?: string, key?: string, since?: string, remedy?: string, by?: string
}
