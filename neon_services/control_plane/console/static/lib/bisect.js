// Finds when a condition stopped being true.

const FIRST_STEP_MS = 1000;

/**
 * The last millisecond at which `holds`, given that it does not at `latest`; null when no tried time holds.
 * It did not hold before the data was written either, so the search goes back from `latest` in growing steps.
 * @param {(time: number) => Promise<boolean>} holds
 * @param {{earliest: number, latest: number, guess: number}} times
 */
export async function lastTimeThat(holds, { earliest, latest, guess }) {
  let [good, bad] = [guess, latest];
  for (let step = FIRST_STEP_MS, tried = latest; !(await holds(good)); step = Math.round(step * 1.5)) {
    if (tried <= earliest) return null;
    bad = tried;
    good = tried = Math.max(earliest, latest - step);
  }
  while (bad - good > 1) {
    const middle = Math.floor((good + bad) / 2);
    if (await holds(middle)) good = middle;
    else bad = middle;
  }
  return good;
}
