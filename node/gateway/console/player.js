// Plays a film: forwards, paused, or held at a place.

export class Player {
  /** `show` is called whenever the place has changed. */
  constructor(show) {
    this.show = show;
    this.clear();
  }

  clear() {
    this.hold?.();
    Object.assign(this, { film: null, at: 0, frame: 0 });
  }

  get isOver() {
    return !this.film || this.at >= this.film.length;
  }

  /** Plays a film from its beginning. Whoever wants no motion sees its end at once. */
  start(film) {
    this.hold();
    this.film = film;
    return this.play(matchMedia("(prefers-reduced-motion: reduce)").matches ? film.length : 0);
  }

  /** Goes on from a place; settles when the film is over, or somebody takes hold of it. */
  play(from) {
    this.hold();
    return new Promise((ended) => {
      this.ended = ended;
      const began = performance.now() - from;
      const step = (now) => {
        this.at = Math.min(this.film.length, Math.max(0, now - began));
        this.frame = this.isOver ? 0 : requestAnimationFrame(step);
        this.show();
        if (this.isOver) ended();
      };
      step(performance.now());
    });
  }

  hold() {
    cancelAnimationFrame(this.frame);
    this.frame = 0;
    this.ended?.();
  }

  seek(at) {
    this.hold();
    this.at = at;
    this.show();
  }

  toggle() {
    if (this.frame) this.seek(this.at);
    else this.play(this.isOver ? 0 : this.at);
  }
}
