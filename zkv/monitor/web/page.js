// The server calls pulse() every second. When it no longer does, nothing on the page is current.
// A timer also runs in a hidden tab, of which only the title can be seen.
const SILENCE_MS = 4000;
let silenceTimer;

function pulse(title) {
  document.title = title;
  delete document.documentElement.dataset.silent;
  clearTimeout(silenceTimer);
  silenceTimer = setTimeout(() => {
    document.title = "no connection · zkv";
    document.documentElement.dataset.silent = "";
  }, SILENCE_MS);
}

addEventListener("load", () => pulse(document.title));
