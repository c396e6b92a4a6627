// Keep leftover taps from pressing a button that has just appeared under the player's finger.

/** Taps that are at most this many milliseconds apart belong to one burst. */
const BURST = 700;

let lastTap = -Infinity;
let timer = null;

/** Make buttons ignore taps until the player has stopped tapping for a moment. */
export function blockUntilQuiet() {
  clearTimeout(timer);
  document.body.classList.add("settling");
  timer = setTimeout(() => document.body.classList.remove("settling"), BURST);
}

for (const type of ["pointerdown", "pointerup"]) {
  addEventListener(type, () => {
    lastTap = performance.now();
    if (document.body.classList.contains("settling")) blockUntilQuiet();
  }, { capture: true });
}

/** Call this when the screen changes. If the player was just tapping, buttons ignore taps until the burst has ended. */
export function ignoreLeftoverTaps() { if (performance.now() - lastTap < 2 * BURST) blockUntilQuiet(); }
