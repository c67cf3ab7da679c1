// The public API of `tidings/testing`, which works with any test runner.

export { testCx } from "./testing/cx.js";
export type { TestCx, TestCxOptions } from "./testing/cx.js";
export { testNode } from "./testing/node.js";
export type { DeadLetter, TestNode, TestNodeOptions } from "./testing/node.js";
