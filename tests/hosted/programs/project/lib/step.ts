export enum Step {
  One = 1,
  Ten = 10,
}
