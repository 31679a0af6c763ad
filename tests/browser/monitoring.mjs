// Asks Prometheus and the dashboard of the cluster that tests/monitoring.sh has made. That script runs this as
//   node monitoring.mjs CHROMIUM GRAFANA_DIR PICTURES
import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { setTimeout as sleep } from 'node:timers/promises';

const [executablePath, grafana, pictures] = process.argv.slice(2);
const DASHBOARD = 'http://127.0.0.1:9530/';
const VOLUME = '/vms/web1/disk.raw';
const ON_MOUNT = `/vms/bob's "disk" (1).raw`;

/** @type {(check: () => Promise<void>) => Promise<void>} */
async function eventually(check) {
  for (const until = Date.now() + 90_000; Date.now() < until; await sleep(1000)) {
    if (await check().then(() => true, () => false)) return;
  }
  await check();
}

/** @type {(path: string, query?: Record<string, string>) => Promise<any>} */
async function prometheus(path, query = {}) {
  const answer = await (await fetch(`http://127.0.0.1:9090/api/v1/${path}?${new URLSearchParams(query)}`)).json();
  assert.equal(answer.status, 'success', `${JSON.stringify(query)}: ${answer.error}`);
  return answer.data;
}

await eventually(async () => {
  const { activeTargets } = await prometheus('targets');
  assert.deepEqual(activeTargets.map((target) => `${target.labels.instance.split('/').at(-1)} ${target.health}`).filter((text) => !text.includes('volumed')).sort(),
    ['cs1', 'cs2', 'cs3', 'mds1', 'mds2', 'mds3', 'mnt'].map((name) => `${name} up`));
  assert.equal(activeTargets.filter((target) => target.health === 'up').length, 8);
});
console.log((await prometheus('targets')).activeTargets.map((target) => `${target.labels.instance} ${target.scrapeUrl}`).sort().join('\n'));

/** As Grafana does. Its own escaping of `$volume` fails for quotation marks. @type {(text: string, chosen: Record<string, string>) => string} */
const interpolate = (text, chosen) => text.replace(/\$\{(\w+):raw}|\$(cluster|file|__rate_interval)/g, (_, raw, plain) => chosen[raw ?? plain]);

// This cluster has no read cache and no mirror.
const EMPTY = ['Read caches, hits', 'Lag of its mirror'];
for (const [file, volume] of [['pstorage.json', ''], ['pstorage-volume.json', VOLUME], ['pstorage-volume.json', ON_MOUNT]]) {
  const { panels, templating } = JSON.parse(readFileSync(`${grafana}/${file}`, 'utf8'));
  /** @type {Record<string, string>} */
  const chosen = { cluster: 'pcs1', volume, __rate_interval: '20s' };
  for (const { name, definition, includeAll } of templating.list.filter((variable) => variable.type === 'query')) {
    const [, series, label] = interpolate(definition, chosen).match(/^label_values\((.*), (\w+)\)$/);
    await eventually(async () => {
      const values = await prometheus(`label/${label}/values`, { 'match[]': series });
      if (includeAll) chosen[name] = values[0];
      assert(values.includes(chosen[name]), `${definition}: ${values}`);
    });
  }
  for (const { title, type, targets } of panels) {
    for (const { expr, instant } of targets) {
      assert(type !== 'stat' || instant, `${title} would also show the states that have ended`);
      const query = interpolate(expr, chosen);
      await eventually(async () => {
        const values = (await prometheus('query', { query })).result.map(({ value }) => Number(value[1]));
        assert(EMPTY.includes(title) || values.some(Number.isFinite), `${title} is empty: ${query}`);
        assert(title !== 'Latency' || values.every((seconds) => seconds > 0 && seconds < 10), `${query}: ${values}`);
      });
    }
  }
}
assert((await prometheus('rules')).groups[0].rules.length > 0);

const { chromium } = createRequire(import.meta.url)('playwright-core');
const browser = await chromium.launch({ executablePath, args: ['--disable-gpu', '--disable-quic', '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1'] });
const page = await browser.newPage({ viewport: { width: 1400, height: 900 } });
page.setDefaultTimeout(90_000);
/** @type {string[]} */
const complaints = [];
page.on('pageerror', (error) => complaints.push(String(error)));
page.on('console', (message) => message.type() === 'error' && complaints.push(message.text()));

/** @type {(selector: string, text: string | RegExp) => Promise<void>} */
const shows = (selector, text) => page.locator(selector, { hasText: text }).first().waitFor();
/** @type {(name: string) => Promise<unknown>} */
const shoot = (name) => page.screenshot({ path: `${pictures}/${name}.png`, fullPage: true });

try {
  await page.goto(DASHBOARD);
  await shows('#alarm', 'No problems found');
  await shows('#health.good', 'healthy');
  await eventually(async () => {
    const writes = await page.locator('#servers tr.cs td:nth-child(6)').allTextContents();
    assert(writes.length === 3 && writes.every((rate) => rate.endsWith('/s')), `writes: ${writes}`);
  });
  assert.deepEqual(await page.locator('.warn:not(#events *), .bad:not(#events *, #list-trouble)').allTextContents(), []);
  await shoot('overview');

  await page.getByRole('link', { name: 'volumes' }).click();
  await page.getByRole('link', { name: VOLUME }).click();
  for (const text of ['used of 1.0 GB', 'of 500 IOPS', 'by nbd', 'installed', '/vms/web1@nightly']) await shows('#volume', text);
  await shows('#volume .card:has-text("Audit log")', /iops-limit.*500/);
  await shows('#volume .card:has-text("Backups") tr', /vms-web1-2\d+-.*repository/);
  await page.locator('#volume svg[aria-label="Data per hour"] rect.b:not([height="0"])').first().waitFor();
  await shoot('volume');
  await page.getByRole('link', { name: '30 days' }).click();
  await shows('#volume nav [aria-current]', '30 days');
  await shows('#volume .plot', 'Stalls');
  await page.goto(`${DASHBOARD}#volume?path=/vms/old.raw`);
  await shows('#volume', 'no such volume');
  await shows('#volume .card:has-text("Audit log") tr:has-text("delete")', 'host1');

  await page.setViewportSize({ width: 360, height: 740 });
  for (const [name, place, health] of [
    ['overview', '', '#alarm .finding'],
    ['hosts', 'hosts', '#list-rows td:text-is("up")'],
    ['volumes', 'volumes', '#list-rows td:text-is("healthy")'],
    ['drives', 'drives', '#list-rows td:text-is("active")'],
    ['volume', `volume?path=${VOLUME}`, '#volume .pill.good'],
  ]) {
    await page.goto(`${DASHBOARD}#${place}`);
    for (const selector of [health, '#health']) {
      await page.locator(selector).first().waitFor();
      const { x, y, width, height } = await page.locator(selector).first().boundingBox();
      assert(x >= 0 && x + width <= 360 && y + height <= 740, `${name}: ${selector} is not on a phone's screen`);
    }
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 360, `${name} is wider than a phone`);
    await shoot(`phone-${name}`);
  }
  assert.deepEqual(complaints, []);
} catch (error) {
  await shoot('failure');
  console.error(complaints, (await page.locator('main').innerText()).slice(0, 2000));
  throw error;
} finally {
  await browser.close();
}
