// The page: receives states from the server, displays them, and sends the user's commands.

import { drawAdmitted, drawDatagrams, drawLevels, drawMembers } from '/charts.js';
import { Chart, readPalette } from '/frame.js';
import { History, total } from '/history.js';
import { Slider } from '/slider.js';

/** The values of the load sliders, in requests per second. */
const LOADS = [0, 5, 10, 20, 30, 40, 50, 60, 80, 100, 150, 200, 300, 500, 750, 1000, 1500, 2000];
/** The values of the slider for the network delay, in milliseconds. */
const DELAYS = [0, 1, 2, 5, 10, 15, 20, 25];
/** The load of each node in a flash crowd, in requests per second. */
const CROWD = 1000;
/** The duration of a flash crowd. */
const CROWD_MS = 2000;
/** Time without requests before a flash crowd, so that all buckets are full. */
const QUIET_MS = 1000;
/** Above this multiple of what a single bucket would admit, the page shows that too much is admitted. Smaller excesses are
    random variation. */
const OVER = 1.15;
/** If more than this part of the requests starts late, the playground itself is too slow. */
const LATE = 0.2;
/** Time between two updates of the numbers. States arrive faster, but the numbers would be unreadable. */
const FIGURES_MS = 250;
/** Delay of the charts. It hides the latency of new states, so that the charts move smoothly. */
const BEHIND_MS = 200;
/** How long a message is shown. */
const MESSAGE_MS = 6000;
/** Time between an event and the message about its effect. It is long enough for the nodes to detect a crash. */
const OUTCOME_MS = 4000;
/** Time between two updates of the charts if the user prefers reduced motion. */
const STILL_MS = 1000;
/** If a state is older than the last one by more than this, the playground was restarted. */
const RESTARTED_MS = 60_000;

const byId = (id) => document.getElementById(id);
const history = new History();
const charts = [
  new Chart(byId('admitted'), drawAdmitted),
  new Chart(byId('levels'), drawLevels),
  new Chart(byId('members'), drawMembers),
  new Chart(byId('datagrams'), drawDatagrams),
];
const still = matchMedia('(prefers-reduced-motion: reduce)');
const dark = matchMedia('(prefers-color-scheme: dark)');
let palette = readPalette();
dark.addEventListener('change', () => { palette = readPalette(); });

// Messages and commands.

let messageTimer;
function showMessage(text) {
  const message = byId('message');
  message.textContent = text;
  message.dataset.shown = 'true';
  clearTimeout(messageTimer);
  messageTimer = setTimeout(() => { message.dataset.shown = 'false'; }, MESSAGE_MS);
}

/** Sends a command. Returns whether it succeeded. */
async function send(command) {
  try {
    const answer = await fetch('/command', {
      method: 'POST',
      headers: { 'Content-Type': 'application/json' },
      body: JSON.stringify(command),
    });
    if (!answer.ok) showMessage(`Failed: ${(await answer.json()).error}.`);
    return answer.ok;
  } catch {
    showMessage('Failed: the playground does not respond.');
    return false;
  }
}

const perSecond = { short: '/s', long: 'requests per second' };
const loss = new Slider(byId('loss'), byId('loss-value'), {
  stops: Array.from({ length: 21 }, (_, index) => index * 5),
  unit: { short: ' %', long: 'percent' },
  send: (percent) => send({ do: 'loss', percent }),
});
byId('loss').step = 1;
const delay = new Slider(byId('delay'), byId('delay-value'), {
  stops: DELAYS,
  unit: { short: ' ms', long: 'milliseconds' },
  send: (ms) => send({ do: 'delay', ms }),
});
const loadAll = new Slider(byId('load-all'), byId('load-all-value'), {
  stops: LOADS,
  unit: perSecond,
  send: (rate) => send({ do: 'load', node: null, rate }),
});

let crowdIsOn = false;
byId('crowd').addEventListener('click', async () => {
  if (crowdIsOn || !history.last) return;
  crowdIsOn = true;
  const loads = history.last.nodes.map(({ load }) => load);
  for (const [rate, time] of [[0, QUIET_MS], [CROWD, CROWD_MS]]) {
    await send({ do: 'load', node: null, rate });
    await new Promise((resolve) => { setTimeout(resolve, time); });
  }
  await Promise.all(loads.map((rate, index) => send({ do: 'load', node: index + 1, rate })));
  crowdIsOn = false;
});
byId('cut').addEventListener('click', () => send({ do: 'cut', on: !history.last?.cut }));
byId('add').addEventListener('click', () => send({ do: 'add' }));
const rules = [...document.querySelectorAll('input[name="rule"]')];
rules.forEach((rule) => rule.addEventListener('change', () => send({ do: 'limit', kind: rule.value })));

// Rows of nodes.

/** The index of the node whose row has the pointer or the focus, or null. */
let chosen = null;

class Row {
  constructor(index) {
    const row = byId('row').content.cloneNode(true).querySelector('tr');
    const find = (selector) => row.querySelector(selector);
    Object.assign(this, {
      index, row, side: find('.side'), admits: find('.admits b'), bar: find('.bar'), level: find('.level span'),
      dots: find('.dots'), count: find('.count'), button: find('button'), up: true,
    });
    row.style.setProperty('--own', `var(--node-${(index % 12) + 1})`);
    this.name = `node-${index + 1}`;
    find('.name').textContent = this.name;
    const input = find('input');
    input.id = `load-${index + 1}`;
    find('label').htmlFor = input.id;
    find('label').textContent = `Load of ${this.name}`;
    this.slider = new Slider(input, find('.load .value'), {
      stops: LOADS,
      unit: perSecond,
      send: (rate) => send({ do: 'load', node: index + 1, rate }),
    });
    this.button.addEventListener('click', () => send({ do: this.up ? 'kill' : 'restart', node: index + 1 }));
    const choose = (on) => () => { if (on || chosen === index) chosen = on ? index : null; };
    for (const [event, on] of [['pointerenter', true], ['pointerleave', false], ['focusin', true], ['focusout', false]]) {
      row.addEventListener(event, choose(on));
    }
    byId('rows').append(row);
  }

  show(state, node, admitted) {
    this.up = node.up;
    this.row.dataset.up = node.up;
    set(this.side, state.cut ? `half ${node.side}` : node.up && !node.ready ? 'joining' : '');
    this.slider.show(node.load);
    set(this.admits, node.up ? `${Math.round(admitted)}/s` : '–');
    set(this.level, node.up ? `${node.level} of ${state.burst}` : 'down');
    this.bar.style.setProperty('--level', node.up ? node.level / state.burst : 0);
    this.#showMembers(state.nodes, node);
    set(this.button, node.up ? 'Kill' : 'Restart');
    const name = `${node.up ? 'Kill' : 'Restart'} ${this.name}`;
    if (this.button.getAttribute('aria-label') !== name) this.button.setAttribute('aria-label', name);
  }

  #showMembers(nodes, node) {
    while (this.dots.children.length < nodes.length) {
      const dot = document.createElement('i');
      dot.style.setProperty('--own', `var(--node-${(this.dots.children.length % 12) + 1})`);
      this.dots.append(dot);
    }
    const seen = new Map(node.members.map((member) => [member.node, member.suspect ? 'suspect' : 'yes']));
    nodes.forEach((other, index) => { this.dots.children[index].dataset.seen = seen.get(other.node) ?? 'no'; });
    set(this.count, node.up ? `${node.members.length}` : '–');
  }
}

function set(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

const rows = [];

function showRows(state, now) {
  while (rows.length > state.nodes.length) rows.pop().row.remove();
  while (rows.length < state.nodes.length) rows.push(new Row(rows.length));
  const order = history.order;
  let before = null;
  order.forEach((index, place) => {
    const { row } = rows[index];
    // Group the rows by side. A row is moved only if necessary, because moving it would take the focus away from it.
    if (byId('rows').children[place] !== row) byId('rows').insertBefore(row, byId('rows').children[place]);
    const { side } = state.nodes[index];
    row.classList.toggle('first-of-b', state.cut && before === 'A' && side === 'B');
    before = side;
    rows[index].show(state, state.nodes[index], now?.admitted[index] ?? 0);
  });
}

// Numbers and texts.

function story(state, isOver, isSlow, asked) {
  const up = state.nodes.filter((node) => node.up).length;
  const nodes = up === 1 ? 'One node' : `${up} nodes`;
  if (up === 0) return 'All nodes are down. Restart one.';
  if (state.limit === 'separate') return `${nodes} with separate limits admit up to ${up} × the quota.`;
  if (state.cut) return 'The halves cannot communicate, so each admits the whole quota: up to 2 × in total.';
  if (asked < state.rate * 0.97) return 'The load is below the quota, so no request is refused.';
  if (isOver && isSlow) return 'All nodes wait for the same CPU, so this excess does not show how a real cluster limits.';
  if (isOver) return 'Each node decided before it knew the latest admissions of the others.';
  if (state.limit === 'exact') return 'For each key, one node decides on all requests. So the limit holds exactly.';
  if (state.limit === 'mostly_local') return 'Each node admits a small share by itself, and one node hands out the rest. So the limit holds.';
  if (state.loss >= 50) return `${state.loss} % of all datagrams are lost. The remaining ones carry the updates.`;
  return up === 1 ? 'One node admits the whole quota.' : `${nodes} together admit one quota, without a central server.`;
}

function showFigures(state, now) {
  showRows(state, now);
  loss.show(state.loss);
  delay.show(state.delay_ms);
  const loads = new Set(state.nodes.map((node) => node.load));
  loadAll.show(loads.size === 1 ? state.nodes[0].load : null);
  set(byId('cut'), state.cut ? 'Heal the network' : 'Cut the network in two');
  byId('cut').dataset.on = state.cut;
  byId('add').setAttribute('aria-disabled', state.nodes.length >= state.max_nodes);
  rules.forEach((rule) => { rule.checked = rule.value === state.limit; });
  if (!now) return;

  const [sum, asked] = [total(now.admitted), total(now.offered)];
  const isOver = sum > OVER * Math.max(state.rate, now.central);
  const isSlow = total(now.late) > LATE * asked;
  set(byId('sum'), `${Math.round(sum)}`);
  set(byId('ratio'), (sum / state.rate).toFixed(1));
  set(byId('ratio-unit'), ` × the quota of ${state.rate} per second`);
  set(byId('asked'), `${Math.round(asked)}`);
  byId('verdict').dataset.over = isOver;
  set(byId('story'), story(state, isOver, isSlow, asked));
  const remedy = state.is_debug_build ? 'Lower the load, or start it with --release.' : 'Lower the load.';
  set(byId('slow'), isSlow ? `The playground cannot keep up on this machine. ${remedy}` : '');

  const levels = now.level.filter((level) => level !== null);
  const members = now.members.filter((count) => count !== null);
  const span = (values) => (values.length === 0 ? '–' : [...new Set([Math.min(...values), Math.max(...values)])].join(' to '));
  set(byId('levels-now'), `Now ${span(levels)} of ${state.burst}.`);
  set(byId('members-now'), `Now ${span(members)}.`);
  const { delivered, missing } = now.datagrams;
  set(byId('datagrams-now'), `Now ${Math.round(delivered)} delivered, ${Math.round(missing)} dropped.`);
  label('admitted', `Admitted per second, by node: ${Math.round(sum)} in total, quota ${state.rate}`);
  label('levels', `Remaining permits at each node: ${span(levels)} of ${state.burst}`);
  label('members', `Members that each node sees: ${span(members)}`);
  label('datagrams', `Datagrams per second: ${Math.round(delivered)} delivered, ${Math.round(missing)} dropped`);
}

function label(id, text) {
  if (byId(id).getAttribute('aria-label') !== text) byId(id).setAttribute('aria-label', text);
}

/** Time of the last event that was shown; null before the first state. */
let shownUntil = null;
let outcomeAt = Infinity;
/** Shows a message about new events, and a second one about their effect later. Ignores events before the page was opened. */
function showEvents(state) {
  const latest = state.happened.at(-1)?.at_ms ?? 0;
  if (shownUntil === null || latest < shownUntil) shownUntil = latest;
  const events = state.happened.filter(({ at_ms: at }) => at > shownUntil).map(({ text }) => text);
  shownUntil = latest;
  if (events.length > 0) {
    showMessage(`${events.join(', ')}.`.replace(/^./, (first) => first.toUpperCase()));
    outcomeAt = performance.now() + OUTCOME_MS;
  } else if (performance.now() >= outcomeAt) {
    outcomeAt = Infinity;
    showMessage(`Now ${byId('sum').textContent} per second, ${byId('ratio').textContent} × the quota.`);
  }
}

// States.

/** How far the page's clock is ahead of the playground's, measured with the state that arrived with the least delay. */
let ahead = Infinity;
let figuresAt = -Infinity;
let drawnAt = -Infinity;

/** Adds a state to the history. Returns whether it is new. */
function take(state) {
  if (history.last && state.at_ms < history.last.at_ms - RESTARTED_MS) {
    history.clear();
    [ahead, shownUntil] = [Infinity, null];
  }
  ahead = Math.min(ahead, performance.now() - state.at_ms);
  return history.push(state);
}

const source = new EventSource('/states');
source.addEventListener('past', ({ data }) => take(JSON.parse(data)));
source.addEventListener('message', ({ data }) => {
  const state = JSON.parse(data);
  if (!take(state)) return;
  const now = performance.now();
  link('live', 'live');
  if (now - figuresAt >= FIGURES_MS) {
    figuresAt = now;
    showEvents(state);
    showFigures(state, history.now);
  }
  if (still.matches && now - drawnAt >= STILL_MS) {
    drawnAt = now;
    draw(state.at_ms);
  }
});
source.addEventListener('error', () => link('lost', 'connection lost; reconnecting'));

function link(state, text) {
  byId('link').dataset.state = state;
  set(byId('link'), text);
}

function draw(at) {
  const view = { history, at, palette, chosen, calm: still.matches };
  charts.forEach((chart) => chart.draw(view));
}

/** Draws the charts in each frame of the screen. With reduced motion, they are drawn when a state arrives instead. */
function glide() {
  if (history.now && !still.matches) draw(Math.min(performance.now() - ahead - BEHIND_MS, history.last.at_ms));
  requestAnimationFrame(glide);
}
requestAnimationFrame(glide);
