// Runs a task repeatedly while the tab is visible.

/** A task never overlaps with itself: a request during a run starts another run afterward. */
export class Poller {
  #task;
  #timer = 0;
  #running = false;
  #runAgain = false;
  #stopped = false;

  /** @param {() => Promise<number>} task Returns the milliseconds until its next run. */
  constructor(task) {
    this.#task = task;
  }

  /** @param {number} delay Milliseconds. Replaces the run that was scheduled before. */
  schedule(delay) {
    clearTimeout(this.#timer);
    if (this.#stopped) return;
    this.#timer = setTimeout(() => document.hidden || this.run(), delay);
  }

  async run() {
    clearTimeout(this.#timer);
    if (this.#running) {
      this.#runAgain = true;
      return;
    }
    this.#running = true;
    this.#runAgain = false;
    const delay = await this.#task().finally(() => {
      this.#running = false;
    });
    this.schedule(this.#runAgain ? 0 : delay);
  }

  stop() {
    this.#stopped = true;
    clearTimeout(this.#timer);
  }
}
