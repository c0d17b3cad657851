// A thread from assistant-ui's primitives. Its ready-made one is the same with Tailwind, and is no package.

import {
  ActionBarPrimitive as ActionBar,
  AttachmentPrimitive as Attachment,
  AuiIf,
  BranchPickerPrimitive as BranchPicker,
  ComposerPrimitive as Composer,
  MessagePrimitive as Message,
  ThreadPrimitive,
  useAssistantTool,
} from "@assistant-ui/react";
import { LOCATE } from "./locate.js";

const Text = ({ text }) => <p>{text}</p>;

const Data = ({ name, data }) => <p>{`${name}: ${data.name ?? data}`}</p>;

const ToolCall = ({ toolName, result, approval, respondToApproval }) => (
  <div className="call" data-result={result}>
    {toolName}: {result}
    {approval && approval.approved === undefined && (
      <>
        {approval.prompt}{" "}
        <button type="button" onClick={() => respondToApproval({ approved: true })}>
          Approve
        </button>
      </>
    )}
  </div>
);

const File = () => (
  <Attachment.Root className="file">
    <Attachment.Name />
  </Attachment.Root>
);

const Branches = () => (
  <BranchPicker.Root hideWhenSingleBranch>
    <BranchPicker.Previous>Previous</BranchPicker.Previous> <BranchPicker.Number />/<BranchPicker.Count />
  </BranchPicker.Root>
);

const UserMessage = () => (
  <Message.Root className="message user">
    <Message.Attachments components={{ Attachment: File }} />
    <Message.Parts components={{ Text }} />
    <ActionBar.Edit>Edit</ActionBar.Edit>
    <Branches />
  </Message.Root>
);

const AssistantMessage = () => (
  <Message.Root className="message">
    <Message.Parts components={{ Text, tools: { Fallback: ToolCall }, data: { Fallback: Data } }} />
    <ActionBar.Reload>Regenerate</ActionBar.Reload>
    <Branches />
  </Message.Root>
);

const EditComposer = () => (
  <Composer.Root>
    <Composer.Input aria-label="Edited message" />
  </Composer.Root>
);

export function Thread() {
  useAssistantTool({ toolName: LOCATE.name, parameters: { type: "object" }, execute: LOCATE.run });
  return (
    <ThreadPrimitive.Root className="thread">
      <ThreadPrimitive.Messages components={{ UserMessage, AssistantMessage, EditComposer }} />
      <Composer.Root>
        <Composer.Attachments components={{ Attachment: File }} />
        <Composer.Input aria-label="Message" />
        <Composer.AddAttachment>Attach</Composer.AddAttachment>
        <AuiIf condition={({ thread }) => !thread.isRunning}>
          <Composer.Send>Send</Composer.Send>
        </AuiIf>
        <AuiIf condition={({ thread }) => thread.isRunning}>
          <Composer.Cancel>Stop</Composer.Cancel>
        </AuiIf>
      </Composer.Root>
    </ThreadPrimitive.Root>
  );
}
