// Detects in-place changes to a value without wrapping it, which would break `===` and `structuredClone`.

export class Snapshot {
  readonly #parts: unknown[];

  constructor(private readonly value: object) {
    this.#parts = partsOf(value);
  }

  get hasChanged(): boolean {
    const parts = partsOf(this.value);
    return (
      parts.length !== this.#parts.length ||
      parts.some((part, index) => !Object.is(part, this.#parts[index]))
    );
  }
}

function partsOf(root: object): unknown[] {
  const parts: unknown[] = [];
  const objects = new Set([root]);
  for (const object of objects) {
    parts.push(object instanceof Date ? object.getTime() : object);
    const isCollection = Array.isArray(object) || object instanceof Map || object instanceof Set;
    for (const [name, value] of isCollection ? object.entries() : Object.entries(object)) {
      parts.push(name, value);
      if (typeof value === "object" && value !== null) objects.add(value);
    }
  }
  return parts;
}
