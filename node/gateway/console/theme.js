// Before the first paint: the colours that were chosen here, if any were. Otherwise the system's.
try {
  document.documentElement.dataset.theme = localStorage.getItem("theme") ?? "";
} catch {} // storage is switched off: then it is the system's
