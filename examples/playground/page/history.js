// The recent states. Their counters are totals since the start, so a rate is computed from two states a second apart.

/** The time window of the charts, in seconds. */
export const WINDOW_S = 30;
/** The time over which a rate is computed. */
const RATE_MS = 1000;
/** The minimum time for a rate. A shorter time would be too inaccurate. */
const LEAST_MS = 900;

export class History {
  /** Oldest first: `{ at, cut, central, admitted, offered, late, level, members, datagrams }`. Most are lists with an entry for each node. */
  points = [];
  /** The last state, as received. */
  last = null;
  #states = [];

  /** Adds a state. Returns whether it is new: the server repeats past states when the page reconnects. */
  push(state) {
    if (this.last && state.at_ms <= this.last.at_ms) return false;
    const before = this.#before(state.at_ms - RATE_MS);
    this.#states.push(state);
    this.last = state;
    if (before && state.at_ms - before.at_ms >= LEAST_MS) this.points.push(point(before, state));
    const oldest = state.at_ms - (WINDOW_S + 2) * 1000;
    while (this.points.length && this.points[0].at < oldest) this.points.shift();
    while (this.#states.length && this.#states[0].at_ms < oldest) this.#states.shift();
    return true;
  }

  /** The last point; undefined if there is none yet. */
  get now() {
    return this.points.at(-1);
  }

  /** The indexes of the nodes, grouped by their side of the partition. */
  get order() {
    const nodes = this.last.nodes.map((node, index) => ({ index, side: node.side }));
    return nodes.sort((a, b) => a.side.localeCompare(b.side) || a.index - b.index).map(({ index }) => index);
  }

  clear() {
    this.points = [];
    this.#states = [];
    this.last = null;
  }

  /** Returns the last state up to `at`, or the first state if all of them are later. */
  #before(at) {
    const states = this.#states;
    let index = states.length - 1;
    while (index > 0 && states[index].at_ms > at) index -= 1;
    return states[index];
  }
}

function point(before, state) {
  const seconds = (state.at_ms - before.at_ms) / 1000;
  const rate = (now, then) => (now - (then ?? 0)) / seconds;
  const rates = (field) => state.nodes.map((node, index) => rate(node[field], before.nodes[index]?.[field]));
  const datagram = (field) => rate(state.datagrams[field], before.datagrams[field]);
  return {
    at: state.at_ms,
    cut: state.cut,
    central: rate(state.central, before.central),
    sides: state.nodes.map((node) => node.side),
    admitted: rates('admitted'),
    offered: rates('offered'),
    late: rates('late'),
    level: state.nodes.map((node) => node.level),
    members: state.nodes.map((node) => (node.up ? node.members.length : null)),
    datagrams: { delivered: datagram('delivered'), missing: datagram('lost') + datagram('cut') },
  };
}

export const total = (list) => list.reduce((sum, value) => sum + value, 0);
