// Fetches the page again while it is visible, and puts in what has changed.

const EVERY_MS = 2000;
const ANSWER_WITHIN_MS = 8000;
const offline = /** @type {HTMLElement} */ (document.getElementById("offline"));
let answeredAt = new Date();

/**
 * Replaces as little as possible, so that a selected command and the search field stay as they are.
 * @param {ChildNode} shown
 * @param {ChildNode} fresh
 */
function update(shown, fresh) {
  const children = [...fresh.childNodes];
  if (shown.childNodes.length === children.length && shown.cloneNode().isEqualNode(fresh.cloneNode())) {
    children.forEach((child, place) => update(shown.childNodes[place], child));
  } else {
    shown.replaceWith(fresh);
  }
}

async function refresh() {
  const answer = await fetch(location.href, { signal: AbortSignal.timeout(ANSWER_WITHIN_MS) });
  const page = new DOMParser().parseFromString(await answer.text(), "text/html");
  const [shown, fresh] = [document, page].map((each) => each.querySelector("main"));
  if (!answer.ok || !shown || !fresh) {
    throw new Error(`status ${answer.status}`);
  }
  update(shown, fresh);
  document.title = page.title;
  offline.hidden = true;
  answeredAt = new Date();
}

/** @param {Error} error */
function showOffline(error) {
  document.title = "No response · dos-cluster";
  offline.textContent =
    `This server does not respond (${error.message}). Below is its status as of ${answeredAt.toLocaleTimeString()}. ` +
    "Open another member's page, or run: dos-cluster status";
  offline.hidden = false;
}

async function repeat() {
  if (!document.hidden) {
    await refresh().catch(showOffline);
  }
  setTimeout(repeat, EVERY_MS);
}

setTimeout(repeat, EVERY_MS);
