// Controls the playback of an animation.

export class Player {
  /** `onUpdate` is called whenever the playback position changes. */
  constructor(onUpdate) {
    this.onUpdate = onUpdate;
    this.clear();
  }

  clear() {
    this.pause();
    this.animation = null;
    this.position = 0;
  }

  get isFinished() {
    return !this.animation || this.position >= this.animation.duration;
  }

  get isPlaying() {
    return this.frameRequest !== 0;
  }

  /** Plays an animation from the start, or skips to its end if the user prefers reduced motion. */
  start(animation) {
    this.pause();
    this.animation = animation;
    const skip = matchMedia("(prefers-reduced-motion: reduce)").matches;
    return this.play(skip ? animation.duration : 0);
  }

  /** Plays from a position. The returned value resolves when playback finishes or is paused. */
  play(from) {
    this.pause();
    return new Promise((resolve) => {
      this.onStop = resolve;
      const startTime = performance.now() - from;
      const step = (now) => {
        this.position = Math.min(this.animation.duration, Math.max(0, now - startTime));
        this.frameRequest = this.isFinished ? 0 : requestAnimationFrame(step);
        this.onUpdate();
        if (this.isFinished) resolve();
      };
      step(performance.now());
    });
  }

  pause() {
    cancelAnimationFrame(this.frameRequest);
    this.frameRequest = 0;
    this.onStop?.();
  }

  seek(position) {
    this.pause();
    this.position = position;
    this.onUpdate();
  }

  toggle() {
    if (this.isPlaying) this.seek(this.position);
    else this.play(this.isFinished ? 0 : this.position);
  }
}
