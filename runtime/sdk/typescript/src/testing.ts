// The public API of `tidings/testing`, which works with any test runner.

export { testAnswers, testTicket } from "./testing/answers.js";
export type { TestAnswer, TestAnswersOptions } from "./testing/answers.js";
export { testCx } from "./testing/cx.js";
export type { TestAsk, TestCx, TestCxOptions } from "./testing/cx.js";
export { testNode } from "./testing/node.js";
export type { DeadLetter, TestNode, TestNodeOptions } from "./testing/node.js";
export type { FailStepOptions, TestStep } from "./testing/steps.js";
