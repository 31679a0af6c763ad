// The pages of hosts, volumes, drives, mirrors and targets. The server searches, sorts and cuts the rows; the address of the page
// holds what is shown. As in app.js, whatever comes from the cluster becomes text nodes, never HTML.

import { volumePage } from './volume.js';

/**
 * @typedef {Record<string, any>} Row
 * @typedef {{ rows?: Row[], page: number, last_page: number, found: number, all: number, totals: Row | null,
 *   age_ms: number, trouble: string | null }} Page
 * @typedef {{ title: string, key: string, isText?: boolean, show?: (value: any, row: Row) => unknown }} Column
 * @typedef {(value: number) => string} Format
 * @typedef {object} Kit What app.js lends.
 * @property {(tag: string, props: Record<string, unknown>, ...children: unknown[]) => HTMLElement} el
 * @property {(tag: string, props: Record<string, unknown>, ...children: unknown[]) => SVGElement} svg
 * @property {(title: string, ...children: unknown[]) => HTMLElement} card
 * @property {(...pairs: unknown[][]) => HTMLElement} facts
 * @property {(...names: string[]) => HTMLElement} heads Those with a `<` in front are of texts.
 * @property {(most: number, base: number, least: number) => number} ceiling A round end of an axis.
 * @property {(parent: HTMLElement, children: unknown[]) => void} fill
 * @property {(path: string) => Promise<any>} get
 * @property {Format} bytes
 * @property {Format} count
 * @property {Format} ms Of microseconds.
 * @property {Format} duration Of milliseconds.
 * @property {Format} moment Of milliseconds since 1970.
 * @property {() => void} refresh Asks for the list, and draws the page.
 */

/** @param {string} id */
const byId = (id) => /** @type {HTMLInputElement} */ (document.getElementById(id));

/**
 * @param {Kit} kit
 * @returns {Record<string, { empty: string, columns: Column[] }>}
 */
function describe({ el, bytes, count, ms, duration, moment }) {
  /** @type {(value: string, row: Row) => unknown} */
  const state = (value, row) => (row.mood === 'plain' ? value : el('b', { class: row.mood }, value));
  /** @type {(values: string[]) => string} */
  const list = (values) => values.join(', ') || '-';
  /** @type {Format} */
  const seconds = (value) => duration(value * 1000);
  /** @type {Format} */
  const rate = (value) => (value ? `${bytes(value)}/s` : '-');
  /** @type {Column[]} */
  const space = [
    { title: 'size', key: 'total_bytes', show: (total) => (total ? bytes(total) : '-') },
    { title: 'free', key: 'free_bytes', show: (free, row) => (row.total_bytes ? bytes(free) : '-') },
  ];
  return {
    hosts: {
      empty: 'The cluster has no host.',
      columns: [
        { title: 'host', key: 'host', isText: true },
        { title: 'state', key: 'state', isText: true, show: state },
        { title: 'address', key: 'addresses', isText: true, show: list },
        { title: 'location', key: 'location', isText: true },
        { title: 'metadata server', key: 'mds', isText: true, show: list },
        { title: 'chunk servers', key: 'cs', show: (all, row) => (all ? `${all - row.cs_down} of ${all} up` : '-') },
        ...space,
        { title: 'replicas', key: 'replicas', show: count },
        { title: 'read', key: 'read_bytes_per_s', show: rate },
        { title: 'write', key: 'write_bytes_per_s', show: rate },
        { title: 'clients', key: 'clients', show: count },
        { title: 'open files', key: 'open_files', show: count },
      ],
    },
    volumes: {
      empty: 'The cluster has no volume: pstorage volume create PATH SIZE',
      columns: [
        { title: 'volume', key: 'path', isText: true, show: (path) => el('a', { href: `#volume?${new URLSearchParams({ path })}` }, path) },
        { title: 'health', key: 'health', isText: true, show: state },
        { title: 'size', key: 'size_bytes', show: bytes },
        { title: 'used', key: 'used_bytes', show: bytes },
        { title: 'own', key: 'own_bytes', show: bytes },
        { title: 'shared', key: 'shared_bytes', show: bytes },
        { title: 'in snapshots', key: 'snapshots_bytes', show: bytes },
        { title: 'host', key: 'host', isText: true, show: (_, row) => list(row.hosts) },
        { title: 'IOPS', key: 'iops', show: (iops, row) => count(iops) + (row.iops_limit ? ` of ${count(row.iops_limit)}` : '') },
        { title: 'latency', key: 'latency_us', show: ms },
        { title: 'throttled', key: 'throttled_percent', show: (percent) => `${percent} %` },
        { title: 'snapshots', key: 'snapshots', show: (own, row) => count(own) + (row.directory_snapshots ? ` + ${count(row.directory_snapshots)}` : '') },
        { title: 'mirror lag', key: 'mirror_lag_s', show: seconds },
        { title: 'backup age', key: 'backup_age_s', show: (age, row) => seconds(age) + (row.backup_overdue ? ', overdue' : '') },
      ],
    },
    drives: {
      empty: 'The cluster has no chunk server.',
      columns: [
        { title: 'server', key: 'cs', isText: true, show: (cs, row) => el('button', { 'data-act': 'server', 'data-id': cs }, el('span', { class: 'name' }, row.name)) },
        { title: 'state', key: 'state', isText: true, show: state },
        { title: 'host', key: 'host', isText: true },
        { title: 'directory', key: 'dir', isText: true },
        { title: 'device', key: 'device', isText: true },
        { title: 'model', key: 'model', isText: true },
        { title: 'serial number', key: 'serial', isText: true },
        { title: 'SMART', key: 'smart', isText: true },
        { title: 'journal', key: 'journal', isText: true },
        { title: 'tier', key: 'tier' },
        ...space,
        { title: 'latency', key: 'latency_us', show: ms },
      ],
    },
    mirrors: {
      empty: 'Nothing is mirrored: pstorage mirror run PATH --to CLUSTER',
      columns: [
        { title: 'directory', key: 'path', isText: true },
        { title: 'role', key: 'role', isText: true },
        { title: 'peer', key: 'peer', isText: true },
        { title: 'lag', key: 'lag_s', show: (lag, row) => state(seconds(lag), row) },
        { title: 'allowed lag', key: 'max_lag_s', show: (most) => (most ? seconds(most) : '-') },
        { title: 'last snapshot', key: 'synced_ms', show: moment },
      ],
    },
    targets: {
      empty: 'The cluster has no iSCSI target: pstorage-iscsi create',
      columns: [
        { title: 'target', key: 'iqn', isText: true },
        { title: 'status', key: 'status', isText: true, show: state },
        { title: 'host', key: 'host', isText: true },
        { title: 'portals', key: 'portals', isText: true, show: list },
        { title: 'accounts', key: 'users', isText: true, show: list },
        { title: 'LUNs', key: 'luns' },
        { title: 'size', key: 'size_bytes', show: bytes },
      ],
    },
  };
}

/** @param {Kit} kit */
export function lists(kit) {
  const { el, fill, get, bytes, count, duration, refresh } = kit;
  const pages = describe(kit);
  const volume = volumePage(kit);
  /** @type {{ name: string, page: Page } | null} */
  let shown = null;
  let asked = 0;

  /** The address is `#NAME?QUERY`. The name of the overview is empty. */
  function place() {
    const [name, ...query] = location.hash.slice(1).split('?');
    return { name: Object.hasOwn(pages, name) || name === 'volume' ? name : '', query: new URLSearchParams(query.join('?')) };
  }

  /** @param {Record<string, string>} changes An empty value removes a parameter. */
  function change(changes) {
    const { name, query } = place();
    for (const [key, value] of Object.entries({ page: '', ...changes })) {
      if (value) query.set(key, value);
      else query.delete(key);
    }
    history.replaceState(null, '', `#${name}?${query}`);
    refresh();
  }

  function showControls() {
    const { query } = place();
    byId('list-find').value = query.get('find') ?? '';
    byId('list-unwell').checked = query.has('unwell');
  }

  async function ask() {
    const { name, query } = place();
    const turn = ++asked;
    if (!name) return;
    if (name === 'volume') return volume.ask(query);
    // The server takes a plus sign as it is.
    const page = await get(`api/${name}?${String(query).replaceAll('+', '%20')}`);
    // While somebody types, answers may overtake one another.
    if (turn === asked) shown = { name, page };
  }

  /** @param {Row} totals */
  function summary(totals) {
    /** @type {(value: string, name: string, mood?: string) => HTMLElement} */
    const figure = (value, name, mood = '') => el('p', { class: `big ${mood}` }, value, el('small', {}, ` ${name}`));
    return [
      figure(count(totals.volumes), `volumes, ${count(totals.in_use)} in use`),
      totals.unhealthy > 0 && figure(count(totals.unhealthy), 'not healthy', 'warn'),
      figure(bytes(totals.provisioned_bytes), 'provisioned'),
      figure(bytes(totals.used_bytes), totals.shared_bytes > 0 ? 'used, counting shared data for each volume' : 'used'),
      totals.snapshots_bytes > 0 && figure(bytes(totals.snapshots_bytes), 'more in snapshots'),
      totals.overcommit != null && figure(totals.overcommit.toFixed(2), `overcommit of ${bytes(totals.capacity_bytes)}`),
    ];
  }

  /** Returns whether a list or a volume is shown, and not the overview. */
  function draw() {
    const { name, query } = place();
    const current = name === 'volume' ? 'volumes' : name;
    fill(byId('pages'), ['', ...Object.keys(pages)].map((page) => el('a', { href: `#${page}`, 'aria-current': page === current && 'page' }, page || 'overview')));
    byId('list').hidden = !Object.hasOwn(pages, name);
    byId('volume').hidden = name !== 'volume';
    if (name === 'volume') volume.draw(byId('volume'), query);
    if (byId('list').hidden) return Boolean(name);
    const { columns, empty } = pages[name];
    const page = shown?.name === name ? shown.page : null;
    const rows = page?.rows;
    /** @param {Column} column */
    const head = ({ title, key, isText }) => {
      const order = query.get('sort') === key && (query.has('reverse') ? 'descending' : 'ascending');
      // Of numbers, the largest are of interest.
      const isReversed = order ? order === 'ascending' : !isText;
      return el('th', { class: isText && 'l', scope: 'col', 'aria-sort': order }, el('button', { 'data-sort': key, 'data-reverse': isReversed && '1' }, title));
    };
    /** @type {(row: Row) => HTMLElement} */
    const line = (row) => el('tr', { class: row.mood }, columns.map(({ key, isText, show = String }) =>
      el('td', { class: isText && 'l' }, row[key] == null || row[key] === '' ? el('span', { class: 'muted' }, '-') : show(row[key], row))));
    const nothing = rows ? (page.all ? 'Nothing matches.' : empty) : page?.trouble ? '' : 'loading …';
    fill(byId('list-totals'), page?.totals ? summary(page.totals) : []);
    fill(byId('list-trouble'), page?.trouble ? [rows ? `Not current: ${page.trouble}` : page.trouble] : []);
    fill(byId('list-rows'), [
      el('thead', {}, el('tr', {}, columns.map(head))),
      el('tbody', {}, rows?.length ? rows.map(line) : el('tr', {}, el('td', { colspan: columns.length, class: 'muted' }, nothing))),
    ]);
    fill(byId('list-pager'), rows?.length && page ? [
      el('span', { class: 'muted' }, `${count(page.found)} of ${count(page.all)}, ${duration(page.age_ms)} old`),
      page.last_page > 0 && [
        el('button', { 'data-page': page.page - 1, disabled: page.page === 0 }, 'previous'),
        el('span', {}, `page ${page.page + 1} of ${page.last_page + 1}`),
        el('button', { 'data-page': page.page + 1, disabled: page.page === page.last_page }, 'next'),
      ],
    ] : []);
    return true;
  }

  byId('list').addEventListener('click', ({ target }) => {
    const { sort, reverse = '', page } = /** @type {HTMLElement} */ (target).dataset;
    if (sort) change({ sort, reverse });
    if (page) change({ page });
  });
  byId('list-find').addEventListener('input', () => change({ find: byId('list-find').value.trim() }));
  byId('list-unwell').addEventListener('change', () => change({ unwell: byId('list-unwell').checked ? '1' : '' }));
  addEventListener('hashchange', () => {
    showControls();
    refresh();
  });
  showControls();
  return { ask, draw };
}
