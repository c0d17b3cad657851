// The two client examples of the Agents SDK's guide "Using WebSockets", as published but for `host`.

export const plainExample = `
import { AgentClient } from "agents-sdk/client";
const connection = new AgentClient({
host,
agent: "dialogue-agent",
name: "insight-seeker",
});
connection.addEventListener("message", (event) => {
console.log("Received:", event.data);
});
connection.send(
JSON.stringify({
type: "inquiry",
content: "What patterns do you see?",
}),
);
`;

export const reactExample = `
import { useAgent } from "agents-sdk/react";
function AgentInterface() {
const connection = useAgent({
host,
agent: "dialogue-agent",
name: "insight-seeker",
onMessage: (message) => {
console.log("Understanding received:", message.data);
},
onOpen: () => console.log("Connection established"),
onClose: () => console.log("Connection closed"),
});
const inquire = () => {
connection.send(
JSON.stringify({
type: "inquiry",
content: "What insights have you gathered?",
}),
);
};
return (
<div className="agent-interface">
<button onClick={inquire}>Seek Understanding</button>
</div>
);
}
`;
