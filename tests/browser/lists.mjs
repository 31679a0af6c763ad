// Clicks through the dashboard's lists in Chromium. tests/dashboard-lists.sh makes the cluster, and runs this as
//   node lists.mjs URL CHROMIUM DIR PICTURE
// where DIR/names has the names with markup, and DIR/run the process numbers of the servers.
import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { createRequire } from 'node:module';

const [url, executablePath, dir, picture] = process.argv.slice(2);
const { chromium } = createRequire(import.meta.url)('playwright-core');
const browser = await chromium.launch({ executablePath, args: ['--disable-gpu', '--disable-quic', '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1'] });
const page = await browser.newPage({ viewport: { width: 1400, height: 700 } });
page.setDefaultTimeout(60_000);

/** @type {string[]} */
const complaints = [];
page.on('pageerror', (error) => complaints.push(String(error)));
page.on('dialog', (dialog) => complaints.push(`dialog: ${dialog.message()}`));
page.on('console', (message) => message.type() === 'error' && complaints.push(message.text()));
page.on('request', (request) => /^(|app\.js|lists\.js|volume\.js|style\.css|api\/.*)$/.test(request.url().replace(url, '')) || complaints.push(request.url()));

/** @type {(selector: string, text: string) => Promise<void>} */
const shows = (selector, text) => page.locator(selector, { hasText: text }).first().waitFor();
/** @type {() => Promise<string[]>} */
const names = () => page.locator('#list-rows tbody td:first-child').allTextContents();
/** @type {(name: string) => Promise<void>} */
const click = (name) => page.getByRole('button', { name, exact: true }).click();
/** @type {(name: string) => Promise<void>} */
const open = (name) => page.getByRole('link', { name, exact: true }).click();
/** @type {(name: string) => boolean} */
const kill = (name) => process.kill(Number(readFileSync(`${dir}/run/${name}.pid`, 'utf8')), 'SIGKILL');

try {
  await page.goto(url);
  await shows('#cards', 'CS active');
  await open('volumes');
  await shows('#list-totals', '2,000 volumes');
  await shows('#list-totals', 'overcommit');
  assert(await page.locator('#figures').isHidden());
  const all = new Set();
  for (let number = 1; number <= 20; number++) {
    await shows('#list-pager', `page ${number} of 20`);
    (await names()).forEach((name) => all.add(name));
    assert.equal(await page.locator('#list-rows td :not(span, b, a[href^="#volume?"])').count(), 0, 'a name has become an element');
    if (number < 20) await click('next');
  }
  assert.equal(all.size, 2000);
  assert.deepEqual([...all].filter((name) => name.startsWith('/vms/web1/')).slice(-2), ['/vms/web1/disk9.raw', '/vms/web1/disk10.raw']);

  for (const name of readFileSync(`${dir}/names`, 'utf8').trimEnd().split('\n')) {
    assert(all.has(name), name);
    await page.fill('#list-find', name);
    await page.waitForFunction((wanted) => document.querySelector('#list-rows tbody td')?.textContent === wanted, name);
    await shows('#list-pager', '1 of 2,000');
    await open(name);
    await shows('#volume', 'used of 20.0 GB');
    assert.equal(await page.locator('#volume .path').textContent(), name);
    await page.goBack();
  }
  await page.reload();
  await shows('#list-pager', '1 of 2,000');
  await page.fill('#list-find', '');
  await click('size');
  await shows('#list-rows tbody tr:first-child', '/vms/largest');
  await page.screenshot({ path: picture });

  await open('mirrors');
  await shows('#list-rows', 'local:/<i>copy');
  await open('targets');
  await shows('#list-rows tr:has-text("web1")', 'started');
  kill('iscsid');
  await shows('#list-rows tr.bad', 'unserved');
  await open('drives');
  await shows('#list-rows', 'CS#2');
  kill('cs2');
  await shows('#list-rows tr.warn', 'inactive');
  await click('CS#2');
  await shows('#detail', 'Problems');
  await click('close');
  await shows('#alarm', 'is down; all data is readable; the rebuild starts in');
  await open('hosts');
  await shows('#list-rows', 'down');

  await open('volumes');
  await page.check('#list-unwell');
  // The others have no data.
  const unwell = async () => (await names()).filter((name) => name.startsWith('/vms'));
  await shows('#list-rows tr.warn:has-text("degraded")', '/vms/largest');
  assert.deepEqual(await unwell(), ['/vms/largest']);
  kill('mds1');
  await shows('#list-trouble', 'Not current');
  assert.deepEqual(await unwell(), ['/vms/largest']);
  await open('overview');
  await shows('#cards', 'CS active');
  assert.deepEqual(complaints, []);
} catch (error) {
  console.error(complaints, (await page.locator('main').innerText()).slice(0, 2000));
  throw error;
} finally {
  await browser.close();
}
