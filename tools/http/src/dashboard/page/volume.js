// The page of one volume, at `#volume?path=PATH&days=N`. As in app.js, whatever comes from the cluster becomes text nodes, never HTML.

/**
 * @typedef {import('./lists.js').Row} Row
 * @typedef {import('./lists.js').Format} Format
 * @typedef {{ volume?: Row | null, audit?: Row[], trouble: string | null }} Facts
 * @typedef {{ first_hour: number, end_hour: number, records?: Row[], trouble: string | null }} History
 * @typedef {{ backups?: Row[] | null, faults?: string[] }} Backups
 * @typedef {{ title: string, series: [string, (record: Row) => number][], text: Format, base: number, least: number }} Chart
 */

const HOUR_MS = 3_600_000;
const PERIODS = new Map([['1', 'day'], ['7', 'week'], ['30', '30 days']]);
const WIDTH = 360, HEIGHT = 150, LEFT = 64, BOTTOM = 18, TOP = 8;

/** @param {URLSearchParams} query */
function wish(query) {
  const days = query.get('days') ?? '';
  return { path: query.get('path') ?? '', days: PERIODS.has(days) ? days : '1' };
}

/** @param {import('./lists.js').Kit} kit */
export function volumePage({ el, svg, fill, get, bytes, count, ms, duration, moment, ceiling, card, facts, heads }) {
  /** @type {{ path: string, days: string, now: Facts, past: History } | null} */
  let shown = null;
  let asked = 0;
  /** @type {{ path: string, answer: Backups } | null} */
  let saved = null;
  let isAskingRepository = false;

  /** Each bar is the sum of an hour, or its largest size. @type {Chart[]} */
  const charts = [
    { title: 'Space', series: [['used', (r) => r.used_bytes], ['in snapshots', (r) => r.snapshots_bytes]], text: bytes, base: 1024, least: 1024 },
    { title: 'Data per hour', series: [['read', (r) => r.read_bytes], ['write', (r) => r.write_bytes]], text: bytes, base: 1024, least: 1024 },
    { title: 'Operations per hour', series: [['read', (r) => r.reads], ['write', (r) => r.writes]], text: count, base: 1000, least: 10 },
    { title: 'Stalls per hour', series: [['stalled', (r) => r.stalled_s]], text: (s) => duration(s * 1000), base: 1000, least: 10 },
  ];

  /** @param {URLSearchParams} query */
  async function ask(query) {
    const { path, days } = wish(query);
    const turn = ++asked;
    if (!path.startsWith('/')) return;
    const url = `api/volume?path=${encodeURIComponent(path)}`;
    askRepository(path, `${url}&backups=1`);
    const [now, past] = await Promise.all([get(url), get(`${url}&days=${days}`)]);
    // After a click, answers may overtake one another.
    if (turn === asked) shown = { path, days, now, past };
  }

  /** A repository may be slow, so the page does not wait for it. @type {(path: string, url: string) => void} */
  function askRepository(path, url) {
    if (isAskingRepository) return;
    isAskingRepository = true;
    // The other requests of the page report a dashboard that does not answer.
    get(url).then((answer) => (saved = { path, answer }), () => {}).finally(() => (isAskingRepository = false));
  }

  /** @type {(value: number | null, format: Format) => string} */
  const known = (value, format) => (value == null ? '-' : format(value));
  /** @type {(text: string) => HTMLElement} */
  const note = (text) => el('p', { class: 'muted' }, text);
  /** @type {(value: string, name: string, mood?: string) => HTMLElement} */
  const big = (value, name, mood = '') => el('p', { class: `big ${mood}` }, value, el('small', {}, ` ${name}`));
  /** @type {(attribute: Row) => unknown[]} */
  const attribute = ({ name, value, from }) => [name, from ? `${value} (of ${from})` : value];
  /** @type {(attribute: Row) => boolean} */
  const isOfBackups = ({ name }) => name.startsWith('backup-');

  /** @type {(names: string[], rows: unknown[][]) => HTMLElement} */
  function table(names, rows) {
    if (!rows.length) return note('none');
    /** @type {(cells: unknown[]) => HTMLElement} */
    const line = (cells) => el('tr', {}, cells.map((cell, n) => el('td', { class: names[n].startsWith('<') && 'l' }, cell)));
    return el('div', { class: 'scroll' }, el('table', {}, heads(...names), el('tbody', {}, rows.map(line))));
  }

  /** @param {Row} v */
  function cards(v) {
    /** @type {Format} */
    const rate = (value) => `${bytes(value)}/s`;
    /** @type {Format} */
    const seconds = (value) => duration(value * 1000);
    const attached = v.attachments.map((/** @type {Row} */ a) => [a.host, [a.frontend, a.state, a.read_only && 'read-only', a.socket].filter(Boolean).join(', ')]);
    return [
      card('Space', big(bytes(v.used_bytes), `used of ${bytes(v.size_bytes)}`),
        facts(['own', known(v.own_bytes, bytes)], ['shared', known(v.shared_bytes, bytes)], ['only in snapshots', known(v.snapshots_bytes, bytes)],
          ['replicas', v.replicas], ['tier', String(v.tier)], ...v.attributes.filter((/** @type {Row} */ a) => !isOfBackups(a)).map(attribute))),
      card('Load', big(known(v.iops, count), v.iops_limit ? `of ${count(v.iops_limit)} IOPS` : 'IOPS'),
        facts(['read', known(v.read_bytes_per_s, rate)], ['write', known(v.write_bytes_per_s, rate)],
          ['latency of reads', known(v.read_latency_us, ms)], ['latency of writes', known(v.write_latency_us, ms)],
          ['throttled', known(v.throttled_percent, (percent) => `${percent} %`)])),
      card('Attachment', big(v.hosts.join(', ') || 'Not in use', v.frontend ? `by ${v.frontend}` : ''), facts(...attached)),
      card('Last backup', v.backup_age_s == null ? big('None', v.backup_overdue ? 'overdue' : '', v.backup_overdue ? 'warn' : '')
        : big(seconds(v.backup_age_s), v.backup_overdue ? 'ago, overdue' : 'ago', v.backup_overdue ? 'warn' : ''),
      facts(...v.attributes.filter(isOfBackups).map(attribute),
        ...(v.mirror_role ? [['mirror', v.mirror_role], ['lag of the mirror', known(v.mirror_lag_s, seconds)]] : []))),
    ];
  }

  /** @type {(answer: Backups) => unknown} */
  function backupList({ backups, faults = [] }) {
    if (backups === undefined) return note('loading …');
    if (backups === null) return note('To list them, start the dashboard with --backups.');
    const rows = backups.map((b) => [moment(b.created_ms), b.name, b.repository, known(b.data_bytes, bytes), b.fault ?? '']);
    return [faults.map((fault) => el('p', { class: 'bad' }, fault)), (rows.length > 0 || !faults.length) && table(['<taken', '<name', '<repository', 'data', '<'], rows)];
  }

  /** @type {(chart: Chart, past: History, records: Row[]) => HTMLElement} */
  function plot({ title, series, text, base, least }, past, records) {
    const step = (WIDTH - LEFT) / (past.end_hour - past.first_hour);
    const top = ceiling(Math.max(0, ...records.map((record) => series.reduce((sum, [, of]) => sum + of(record), 0))), base, least);
    /** @type {(value: number) => number} */
    const y = (value) => TOP + (1 - value / top) * (HEIGHT - TOP - BOTTOM);
    const grid = [0, 0.5, 1].map((part) => [
      svg('line', { class: 'grid', x1: LEFT, x2: WIDTH, y1: y(top * part), y2: y(top * part) }),
      svg('text', { x: LEFT - 8, y: y(top * part) + 4, 'text-anchor': 'end' }, part ? text(top * part) : '0'),
    ]);
    const ends = [[LEFT, 'start', past.first_hour], [WIDTH, 'end', past.end_hour]].map(([x, anchor, hour]) =>
      svg('text', { x, y: HEIGHT - 2, 'text-anchor': anchor }, moment(Number(hour) * HOUR_MS).slice(0, -3)));
    const bars = records.map((record) => {
      const beganMs = Date.parse(record.hour);
      const x = LEFT + (beganMs / HOUR_MS - past.first_hour) * step;
      let below = 0;
      const stack = series.map(([, of], n) => {
        const bottom = y(below);
        below += of(record);
        return svg('rect', { class: 'ab'[n], x, width: step > 4 ? step - 1 : step, y: y(below), height: bottom - y(below) });
      });
      return svg('g', {}, svg('title', {}, `${moment(beganMs).slice(0, -3)}: ${series.map(([name, of]) => `${name} ${text(of(record))}`).join(', ')}`), stack);
    });
    return el('article', { class: 'card plot' }, el('h2', {}, title),
      el('div', { class: 'legend' }, series.map(([name], n) => el('span', {}, el('i', { class: 'ab'[n] }), name))),
      svg('svg', { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: 'img', 'aria-label': title }, grid, ends, bars));
  }

  /** @type {(past: History | null, volume: Row | null | undefined) => unknown} */
  function plots(past, volume) {
    if (!past?.records) return note(past?.trouble ?? 'loading …');
    // Another volume may have had this path before.
    const records = past.records.filter((record) => !volume || record.id === volume.id);
    return records.length ? el('section', { class: 'tiles' }, charts.map((chart) => plot(chart, past, records))) : note('No usage is recorded for this period.');
  }

  /** @type {(into: HTMLElement, query: URLSearchParams) => void} */
  function draw(into, query) {
    const { path, days } = wish(query);
    if (!path.startsWith('/')) return fill(into, [note('Choose a volume from the list of volumes.')]);
    const now = shown?.path === path ? shown.now : null;
    const v = now?.volume;
    const heading = el('div', { class: 'heading' }, el('h2', { class: 'path' }, path),
      v && el('span', { class: `pill ${v.mood === 'plain' || v.health === 'healthy' ? 'good' : v.mood}` }, v.health));
    const trouble = el('p', { class: 'bad', role: 'status', hidden: !now?.trouble }, now?.audit ? `Not current: ${now.trouble}` : now?.trouble);
    if (!now?.audit) return fill(into, [heading, trouble, !now?.trouble && note('loading …')]);
    const periods = [...PERIODS].map(([value, name]) =>
      el('a', { href: `#volume?${new URLSearchParams({ path, days: value })}`, 'aria-current': value === days && 'true' }, name));
    const snapshots = v?.snapshot_list.map((/** @type {Row} */ s) =>
      [moment(s.created_ms), s.path === v.path ? s.name : `${s.path}@${s.name}`, s.schedule ? 'by a schedule' : '']).reverse();
    fill(into, [
      heading, trouble,
      v ? el('section', { class: 'tiles' }, cards(v)) : note('There is no such volume now.'),
      el('div', { class: 'heading' }, el('h2', {}, 'History'), el('nav', { 'aria-label': 'Period' }, periods)),
      plots(shown?.days === days ? shown.past : null, v),
      v && card('Snapshots', table(['<taken', '<name', '<'], snapshots)),
      card('Backups', backupList(saved?.path === path ? saved.answer : {})),
      card('Audit log', table(['<time', '<what', '<who'], now.audit.map((entry) => [moment(entry.time_ms), entry.what, entry.who]))),
    ]);
  }

  return { ask, draw };
}
