// Lets a limited number of calls run at once, and the others in the order of their arrival.

export class Permits {
  readonly #waiting = new Set<() => void>();

  constructor(private nFree: number) {}

  async with<T>(work: () => Promise<T>): Promise<T> {
    if (this.nFree > 0) this.nFree -= 1;
    else await new Promise<void>((resolve) => this.#waiting.add(resolve));
    try {
      return await work();
    } finally {
      if (this.#waiting.size === 0) this.nFree += 1;
      else this.#passOn();
    }
  }

  #passOn(): void {
    const [next] = this.#waiting;
    this.#waiting.delete(next!);
    next!();
  }
}
