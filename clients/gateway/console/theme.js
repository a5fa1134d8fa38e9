// Applies the saved color theme before the first paint.
try {
  document.documentElement.dataset.theme = localStorage.getItem("theme") ?? "";
} catch {
  // Storage is disabled, so the system theme applies.
}
