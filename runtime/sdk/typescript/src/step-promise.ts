// The promise of a step or a wait, which reports how the handler uses it.

/** The stack frame of the built-in `Promise.race` or `Promise.any`. */
const RACE_FRAME = /[ .](race|any) \((<anonymous>|native)/;

/** Resolves a `Promise.race` or `Promise.any`, and so identifies it. */
export type Decide = (value: unknown) => unknown;

export abstract class StepPromise extends Promise<unknown> {
  readonly resolve: (value: unknown) => void;
  readonly #reject: (error: unknown) => void;
  onAwait: (() => void) | undefined;
  /** Runs if it goes directly into a race. What it returns gets the value in the race's place. */
  onRace: ((decide: Decide) => Decide) | undefined;
  #wasAdopted = false;

  /**
   * Each subclass must call this. `await`, `then` and the combinators all read the `constructor` at once, and they do
   * not wrap a promise for which that is `Promise`.
   */
  protected static watchUses(): void {
    Object.defineProperty(this.prototype, "constructor", {
      get(this: object) {
        if (!(#wasAdopted in this)) return Promise;
        this.#wasAdopted = true;
        this.onAwait?.();
        return Promise;
      },
    });
  }

  constructor() {
    let resolve!: (value: unknown) => void;
    let reject!: (error: unknown) => void;
    super((onValue, onError) => {
      resolve = onValue;
      reject = onError;
    });
    this.resolve = resolve;
    this.#reject = reject;
  }

  /** The handler may still await something else, and an unhandled rejection would end the process. */
  reject(error: unknown): void {
    const { onAwait } = this;
    this.onAwait = undefined;
    super.then(undefined, () => {});
    this.onAwait = onAwait;
    this.#reject(error);
  }

  override then<A = unknown, B = never>(
    onValue?: ((value: unknown) => A | PromiseLike<A>) | null,
    onError?: ((error: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    // Only the call stack tells a race from `Promise.all`.
    if (this.#wasAdopted && this.onRace && onValue && RACE_FRAME.test(new Error().stack ?? ""))
      onValue = this.onRace(onValue) as typeof onValue;
    const derived = super.then(onValue, onError);
    this.#wasAdopted = false;
    return derived;
  }
}

/** Offers a value to a race. Returns whether it wins, because only an open race reads the `then` of its value. */
export function wins(decide: Decide, value: unknown): boolean {
  let isOpen = false;
  decide({
    get then() {
      isOpen = true;
      return (resolve: Decide) => resolve(value);
    },
  });
  return isOpen;
}
