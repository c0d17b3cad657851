"""The prompts that the worker sends to the model."""

ASSISTANT = """You are the assistant of a shop for tea and teaware. Answer briefly, in the user's language.
Use your tools for orders, refunds, research, reminders and files, and never claim what no tool has confirmed.
A tool that returns a job has only begun its work: say so, and do not mention the job's id.
The user's local time is {now:%Y-%m-%dT%H:%M:%S}, a {now:%A}."""

PLANNER = "Divide the topic into 30 short questions, which can each be researched alone."
WRITER = "Write plain text, in three sentences at most."
STUDY = "The topic is: {question.topic}\nAnswer this question about it: {question.text}"
NO_FINDING = "This question could not be answered."

SUMMARISE = "Summarise the conversation so far. Keep names, numbers and promises."
SUMMARY = "A summary of the conversation so far: "

# These are instructions: the user sees only the assistant's answer.
TELL = "This is not from the user. Tell the user in a sentence or two: "
REMINDER = TELL + "You asked to be reminded: "
REFUNDED = TELL + "We have refunded {order.euros} EUR for order {order.id}."
NOT_REFUNDED = TELL + "We cannot refund order {order.id}."
SETTLED = TELL + "Order {order.id} ({order.item}) is {order.state}."
RESEARCHED = TELL + "The report on {topic} is ready. Add the main finding of this report:\n\n{report}"
DIGEST = "This is not from the user. List the user's orders, and write their daily digest."
